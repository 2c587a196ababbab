"""Workers that a project's own tests start; `test_django.py` runs these."""

import subprocess
import sys
import unittest

import pytest
from django.core.management import CommandError, call_command
from django.test import TestCase, TransactionTestCase

from .django_cases import note


class Committing(TransactionTestCase):
    def test_the_worker_runs_the_tasks_of_the_test(self):
        wanted, other = note.using(queue_name="mail").enqueue(), note.enqueue()
        arguments = [*sys.argv]
        call_command("mqlite_worker", "--no-tracebacks", until_empty=True, queue="mail")
        statuses = [note.get_result(each.id).status for each in (wanted, other)]
        assert (statuses, sys.argv) == (["SUCCESSFUL", "READY"], arguments)

    def test_child_processes_are_refused(self):
        for flag in ("--reload", "--processes=2", "--max-jobs-per-child=1"):
            with pytest.raises(CommandError, match="would open the real database"):
                call_command("mqlite_worker", flag, "--until-empty")

    def test_a_worker_in_another_process_is_refused(self):
        plain = "mqlite worker mqlite.integrations.django.workers:default"
        for words in ("django mqlite_worker", plain):
            command = [sys.executable, "-m", *words.split(), "--until-empty"]
            ran = subprocess.run(command, capture_output=True, text=True)
            assert (ran.returncode, "the real database" in ran.stderr) == (1, True)


class RollingBack(TestCase):
    def test_the_worker_is_refused(self):
        with pytest.raises(CommandError, match="TransactionTestCase"):
            call_command("mqlite_worker", until_empty=True)


class WithoutTestDatabase(unittest.TestCase):
    def test_the_worker_is_refused(self):
        with pytest.raises(CommandError, match="the real database"):
            call_command("mqlite_worker", until_empty=True, in_process=True)
