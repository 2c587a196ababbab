/* A drive that keeps only flushed bytes, for LD_PRELOAD. `drive.py` describes it. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void copy_aside(int fd, const char *name, long thread) {
    char draft[64], copy[64], bytes[65536];
    snprintf(draft, sizeof draft, "drive/draft-%ld", thread);
    snprintf(copy, sizeof copy, "drive%s", name);
    int out = open(draft, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    for (ssize_t at = 0, n; (n = pread(fd, bytes, sizeof bytes, at)) > 0; at += n)
        if (write(out, bytes, n) != n) abort();
    if (close(out) || rename(draft, copy)) abort();
}

static int flush(int fd) {
    char link[64], path[4096] = {0};
    long thread = syscall(SYS_gettid);
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    const char *name = readlink(link, path, sizeof path - 1) > 0 ? strrchr(path, '/') : NULL;
    if (!name || (strcmp(name, "/mq.db") && strcmp(name, "/mq.db-wal"))) return 0;
    if (access("drive", F_OK) == 0) copy_aside(fd, name, thread);
    int log = open("flushes", O_WRONLY | O_APPEND | O_CREAT, 0600);
    if (write(log, thread == getpid() ? "M" : ".", 1) != 1 || close(log)) abort();
    return usleep(2000);
}

int fsync(int fd) { return flush(fd); }
int fdatasync(int fd) { return flush(fd); }
