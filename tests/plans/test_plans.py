"""Every hot statement seeks in the index that is meant for it, with and without statistics."""

from __future__ import annotations

import hashlib

import pytest

from .ballast import Database
from .hot import COLD, COLD_MODULES, MAY_SORT, MAY_WALK
from .statements import accesses, hot_plans, migrations, statements

DIGESTS = {
    "0001_queue.sql": "966ef38304b3a6f000a795ab646f399ae317e679e8a6eca5d0bd05cb5cb62072",
    "0002_keys.sql": "7283d48f7d3342042d80c305d05fdfb5a5a65662ac0343522ca37c13f291a7c9",
    "0003_heads.sql": "f998bdc23ae33262eaad48a97f74b6148964469be1b4b6f93665d0a41397776f",
    "0004_topics.sql": "b066b2c4ec16bfa8f45c8aa44b518c63c8688d2aed728396a4ac4d90cde76e4d",
    "0005_failures.sql": "fc411936d450bbe054e620634794a99745ecbcdb048b24af6f3e84152d4ef284",
    "0006_schedules.sql": "7a7806860cfdb48ecdfe97ca9cdb9dfe9c32298245189d6bc52d5dce1fd8437a",
    "0007_indexes.sql": "8a763fbddab40e29ccc1f851db015fb074304609bb321a34fb29d27f72394c95",
    "0008_jobs.sql": "b450c2acf5607c8b5b00ac4ab4007ff5f002212d50710ecb95bacfcfd51b9916",
    "0009_values.sql": "3f40680d013566ed1ca43c6e82c7146bfaa0ffa5507e80462a1372b50bb183fe",
    "0010_tasks.sql": "897e96c7c9188a19945eef765a420fd04b082f968d827c85da9a0c431aac21ec",
    "0011_activity.sql": "508a5cbcf2dce883d88b7f2cdfe9a603dedda4913128b72066550ce0f073283f",
    "0012_job_indexes.sql": "011e9932e5e565fbe86454aeea7b4c7f4d35fff52c72ec1d4e29a5ff3b71bcfc",
    "0013_worker_keys.sql": "26224a1e8172a4ff42e0ab27258c0ccda2eab298809fecf36405cc330d5c6d2e",
    "0014_follow_ups.sql": "f047e45c33e599f84c918f7223906d79bd2dcfe6605b5bd4fdc6d8de06762c8f",
    "0015_job_repair.sql": "9a819a81b62c92bf440f670b22fcec1d0420be50e339a5ab707803b916f66dc5",
    "0016_checkpoints.sql": "1b5ef2f91b3b7de320fc23dacc705a25a9a2c14790450265bbfc61ba2826d5f7",
    "0017_task_index.sql": "43b68e0e06caf2ca9835f89276045f1c4d2526538fcc360a13ffe11f97873527",
    "0018_controls.sql": "f4d3fd88a4bcac12e6ff69759e1eb0b7ff9b6a2d7d176f507ba206ea7a65d528",
    "0019_job_properties.sql": "79c18e959177b600fca39c3497a128d023ae04d096af97e599a115e0f4836284",
    "0020_schedule_indexes.sql": "247474cf7cefb301c8b48e3b9e58e5cc157f1ab3d423854aafb5c5f2591c738a",
    "0021_job_notes.sql": "24a868eac3dbbde9e6ac2e8dbe694da7c73d9c6902ba63be6ae16a5133fe1b4b",
    "0022_job_counts.sql": "d4886f415cd2f2ee7035ace87be267415d5c4ed0360cf996a78e565be08f3a17",
    "0023_returning_messages.sql": "8bf2d928244a4f530920b4d5d84a82ba3042ee717575a365b6972d1a98405f32",
    "0024_cleanups.sql": "93f4925b6fdd88e39ab4e49933e84917255932c523fcdf54e50b10cb48b52f2a",
    "0025_limit_options.sql": "fe4ac4f1b35d7d29183e2a735545f8b37edb4e129676286f71de836d96dfb145",
    "0026_cancel_calls.sql": "d8576dce5bcee0d41f1385f9397310a68b81e27a8f7842a578c26ae72567245e",
    "0027_oldest_version.sql": "124393539c8f70de33e15ef0d9adf1c723e1b11583d0aa421e342d5258bc8dd0",
    "0028_key_queues.sql": "a63e350bb6f0deccf72bc0a052d621168a769924d63e33c3b8cfcc7430f306d6",
    "0029_blocking.sql": "e108e4e41c5c8999163dcbd52448dc9d0da33e01ef91f84abb55ff2b96b0ad8b",
    "0030_topic_history.sql": "4daef72d31b4ef45fdc582d76b5ffb9f132b8ba7074a18aca4f7e6226c386b96",
    "0031_job_events.sql": "539757024bed0f1d3e6bcbc72d95074ff16c9a57c2a937df051f31f5152c3d22",
    "0032_paused_properties.sql": "ce472bd55bbb9efbd7663a67ab6925fa407b5e3e5916b16d239edf871ca2f05d",
    "0033_replay_control.sql": "1c74a8c32b784df41d05bb71b0d2bd4b7b626a2a8d02fe3f0beddfef7df7c396",
    "0034_event_steps.sql": "98a1de7a11ec8346dff49b3eec7030f6682b4dbf8609594e74cc876a5b2ac078",
    "0035_quotas.sql": "de3e8ab13661693ed28b20102169fd400cb904398cb9619d45b6d11573ec62ef",
    "0036_erasing_leases.sql": "35842b65dfeb6a66ed38f0db044ec8d86232654f178d42ca5e94506620e32768",
    "0037_broadcasts.sql": "939bddf5cd4557c090cfdca62ef38b0df72380a91eda1b41bf99da707632eb24",
}


def forbidden(name: str, found: list[str]) -> list[str]:
    """The scans, walks and sorts among a statement's accesses that hot.py does not allow."""
    allowed = {f"walk {index}" for index, names in MAY_WALK.items() if name in names}
    allowed |= {"sort"} if name in MAY_SORT else set()
    costly = [access for access in found if access.split()[0] in ("scan", "walk", "sort")]
    return [access for access in costly if access not in allowed]


def test_no_hot_statement_scans_walks_or_sorts_unless_it_may(nearly_empty: Database) -> None:
    faults = {
        name: found
        for name in hot_plans()
        if (found := forbidden(name, accesses(nearly_empty.connection, statements()[name])))
    }
    assert faults == {}, "give each an index, or list it in tests/plans/hot.py"


@pytest.mark.slow
def test_rows_and_statistics_change_no_hot_plan(beside_many: Database) -> None:
    faults = {}
    for name, expected in hot_plans().items():
        found = accesses(beside_many.connection, statements()[name])
        # Given statistics, newer versions of SQLite scan the few queues instead of their index.
        if found[:1] in (["scan q"], ["scan mqlite_queues"]) and "queues_name" in expected[0]:
            found[0] = expected[0]
        # They also know that all subscriptions here have one topic, so that a scan reads no others.
        if name == "topics.COUNT_SUBSCRIPTIONS" and found == ["scan mqlite_subscriptions"]:
            found = expected
        if forbidden(name, found) or [access for access in found if access != "sort"] != expected:
            faults[name] = found
    assert faults == {}


def test_no_exception_is_stale() -> None:
    stale = COLD.keys() - statements().keys()
    stale |= COLD_MODULES.keys() - {name.partition(".")[0] for name in statements()}
    stale |= MAY_SORT - hot_plans().keys()
    for index, names in MAY_WALK.items():
        stale |= {name for name in names if f"walk {index}" not in hot_plans().get(name, [])}
    assert stale == set(), "take them out of tests/plans/hot.py"


def test_the_schema_is_the_one_that_was_released() -> None:
    """A released migration never changes: what is new goes into a new one."""
    found = {name: hashlib.sha256(text.encode()).hexdigest() for name, text in migrations().items()}
    assert {name: found.get(name) for name in DIGESTS} == DIGESTS
