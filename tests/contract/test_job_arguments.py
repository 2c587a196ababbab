"""The arguments of jobs: how long they are readable, and the search in them."""

from __future__ import annotations

import json

import pytest

from contract.looks import one
from mqlite import chain, job
from mqlite.engine.jobs import job_arguments
from mqlite.queue import MQ
from mqlite.types.jobs import MAX_ARGUMENT_BYTES


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q")


@pytest.mark.parametrize("keep", [True, False])
def test_arguments_are_readable_however_a_job_ends(mq: MQ, keep: bool) -> None:
    names = ["taken", "done", "purged", "step", "canceled", "queued"]
    jobs = [job("q", name, id=name, keep_arguments=keep) for name in names]
    mq.enqueue_batch([*jobs[:2], *chain(*jobs[2:4]), *jobs[4:]])
    one(mq, "q", mode="receive_and_delete")
    one(mq, "q").complete()
    one(mq, "q").reject()
    mq.purge("q")
    mq.cancel_job("canceled")
    expected = names if keep else [""] * len(names)
    assert [mq.get_job(name).arguments for name in names] == expected
    assert [each.arguments for each in reversed(mq.list_jobs())] == expected


@pytest.mark.parametrize(
    ("body", "shown", "cut"),
    [
        (b"", "", False),
        (b"\xff\0x", "\\xff\0x", False),
        (b"x" * MAX_ARGUMENT_BYTES, "x" * MAX_ARGUMENT_BYTES, False),
        (("€" * 9000).encode(), "€" * (MAX_ARGUMENT_BYTES // 3), True),
    ],
    ids=["empty", "binary", "longest", "cut"],
)
def test_arguments_are_bounded_text(mq: MQ, body: bytes, shown: str, cut: bool) -> None:
    enqueued = mq.enqueue("q", body)
    found = [mq.get_job(enqueued)]
    one(mq, "q").complete()
    found += [mq.get_job(enqueued), *mq.list_jobs()]
    assert {(each.arguments, each.arguments_cut) for each in found} == {(shown, cut)}


def test_jobs_are_found_by_their_arguments(mq: MQ) -> None:
    bodies = ['{"to": "Müller"}', json.dumps({"to": "Müller"}), json.dumps('a "100%" b'), "1000"]
    ids = [mq.enqueue("q", body).id for body in bodies]
    one(mq, "q").complete()
    for text, expected in {"müLLer": ids[1::-1], '"100%"': ids[2:3], "_": []}.items():
        assert [each.id for each in mq.find_jobs(arguments=text).jobs] == expected
    assert [each.id for each in mq.find_jobs(arguments="mü", state="completed").jobs] == ids[:1]


def test_a_call_reads_a_bounded_amount_of_arguments(mq: MQ, monkeypatch) -> None:
    monkeypatch.setattr(job_arguments, "MAX_BYTES_PER_LISTING", 20_000)
    jobs = mq.enqueue_batch(job("q", f"order {n} ".ljust(10_000)) for n in range(5))
    assert [each.arguments[:7] for each in mq.list_jobs()] == ["order 4", "order 3", "", "", ""]
    pages = [mq.find_jobs(arguments="order")]
    while pages[-1].next_before_seq:
        pages.append(mq.find_jobs(arguments="order", before_seq=pages[-1].next_before_seq))
    assert [page.examined for page in pages] == [2, 2, 1]
    assert [each.id for page in pages for each in page.jobs] == [each.id for each in jobs[::-1]]


def test_a_search_finds_escaped_control_characters_and_backslashes(mq: MQ) -> None:
    for text in ('é "x"\x1b', "é\\u0041", "a\x7fb"):
        job = mq.enqueue("q", json.dumps(text))
        assert [each.id for each in mq.find_jobs(arguments=text).jobs] == [job.id]


def test_a_search_ignores_the_case_of_escaped_letters(mq: MQ) -> None:
    ids = [mq.enqueue("q", json.dumps(text)).id for text in ('CAFÉ "ölÜ" 🙂', 'café "ÖLü" 🙂')]
    for text in ("café", "CAFÉ", '"ölü" 🙂'):
        assert [each.id for each in mq.find_jobs(arguments=text).jobs] == ids[::-1]
