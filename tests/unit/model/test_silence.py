"""The decision to leave a silent peer."""

import pytest

from dwd.model.silence import SilenceDetector, Verdict


@pytest.fixture
def detector():
    return SilenceDetector(100, search_after_s=3)


def test_silence_alone_starts_a_search_but_never_ends_the_connection(detector):
    assert [detector.verdict(now) for now in (102.9, 103, 1e9)] == [Verdict.STAY, Verdict.SEARCH, Verdict.SEARCH]


def test_silence_counts_from_the_latest_progress(detector):
    detector.record_progress(102)
    detector.record_progress(101)
    assert [detector.verdict(now) for now in (104.9, 105)] == [Verdict.STAY, Verdict.SEARCH]


@pytest.mark.parametrize(("asked_at", "verdict"), [(102, Verdict.SEARCH), (103, Verdict.LEAVE)])
def test_an_alternative_counts_only_if_it_was_asked_during_the_silence(detector, asked_at, verdict):
    detector.record_alternative(asked_at)
    assert detector.verdict(104) is verdict


def test_progress_during_a_search_voids_its_result(detector):
    detector.record_progress(104)
    detector.record_alternative(asked_at=103)
    assert [detector.verdict(now) for now in (105, 110)] == [Verdict.STAY, Verdict.SEARCH]


def test_progress_that_is_recorded_after_a_search_voids_its_result(detector):
    detector.record_alternative(asked_at=103)
    detector.record_progress(104)
    assert detector.verdict(105) is Verdict.STAY


def test_a_failure_starts_the_search_at_once_and_its_reply_is_no_progress(detector):
    detector.record_failure(101)
    detector.record_progress(101)
    assert detector.verdict(101) is Verdict.SEARCH


def test_a_failed_search_is_repeated_after_a_full_period(detector):
    detector.record_no_alternative(104)
    assert [detector.verdict(now) for now in (106.9, 107)] == [Verdict.STAY, Verdict.SEARCH]


def test_only_progress_postpones_giving_up():
    detector = SilenceDetector(100, search_after_s=3, give_up_after_s=10)
    detector.record_progress(101)
    detector.record_failure(105)
    detector.record_no_alternative(110)
    assert [detector.verdict(now) for now in (110.9, 111)] == [Verdict.STAY, Verdict.LEAVE]
