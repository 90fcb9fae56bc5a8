//! Fuzzes CronJob schedules. A schedule is either rejected or gives consistent next and last times.

use api_machinery::CronSchedule;
use jiff::Timestamp;
use jiff::tz::TimeZone;

pub(super) const SEEDS: &[&str] =
    &["*/5 1-5 * jan-mar,12 mon", "0 0 30 2 ?", "@every 1h30m", "@hourly", "TZ=Europe/Berlin 30 2 * * sun"];

pub(super) fn run(text: &str) {
    let Ok(schedule) = CronSchedule::parse(text) else { return };
    let now: Timestamp = "2026-11-30T21:00:00Z".parse().expect("a time");
    for (since, zone) in
        [(Timestamp::MIN, TimeZone::UTC), (now, TimeZone::UTC), (Timestamp::MAX, TimeZone::UTC)]
    {
        assert!(schedule.next(since, &zone).is_none_or(|next| next > since));
        assert!(schedule.last(since, now, &zone).is_none_or(|last| since < last && last <= now));
    }
}
