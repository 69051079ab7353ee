//! Tests the due times of cron schedules.

use jiff::Timestamp;

use crate::Schedule;
use crate::jobs::time::Seconds;

fn time(text: &str) -> Seconds {
    let time: Timestamp = format!("2027-{text}:00Z").parse().unwrap();
    Seconds(time.as_second().unsigned_abs())
}

/// A replica may start at any time, even during a repeated hour, and must find the same due times.
#[test]
fn daylight_saving_time_neither_skips_nor_repeats_a_run() {
    let table = [
        (
            "\u{feff}30 2-10/8 * * *",
            "\u{feff}Europe/Berlin",
            ["03-27T09:30", "03-28T01:00", "03-28T08:30"],
        ),
        (
            "30 2 * * *",
            "Europe/Berlin",
            ["03-27T01:30", "03-28T01:00", "03-29T00:30"],
        ),
        (
            "30 2 * * *",
            "Europe/Berlin",
            ["10-30T00:30", "10-31T00:30", "11-01T01:30"],
        ),
        (
            "0 2,3 * * *",
            "Europe/Berlin",
            ["03-27T02:00", "03-28T01:00", "03-29T00:00"],
        ),
        (
            "0 2,14 * * *",
            "Europe/Berlin",
            ["10-30T12:00", "10-31T00:00", "10-31T13:00"],
        ),
        (
            "30 * * * *",
            "Europe/Berlin",
            ["03-27T23:30", "03-28T00:30", "03-28T01:30"],
        ),
        (
            "30 * * * *",
            "Europe/Berlin",
            ["10-31T00:30", "10-31T01:30", "10-31T02:30"],
        ),
        (
            "30 2 * * *",
            "America/New_York",
            ["03-13T07:30", "03-14T07:00", "03-15T06:30"],
        ),
        (
            "30 1 * * *",
            "America/New_York",
            ["11-06T05:30", "11-07T05:30", "11-08T06:30"],
        ),
        (
            "15 2 * * *",
            "Australia/Lord_Howe",
            ["10-01T15:45", "10-02T15:30", "10-03T15:15"],
        ),
        (
            "45 1 * * *",
            "Australia/Lord_Howe",
            ["04-02T14:45", "04-03T14:45", "04-04T15:15"],
        ),
        (
            "0 23 * * SAT",
            "America/Nuuk",
            ["03-21T01:00", "03-28T01:00", "04-04T00:00"],
        ),
    ];
    for (expression, tz, dues) in table {
        let schedule = Schedule::cron(expression, tz).unwrap();
        let [first, second, third] = dues.map(time);
        for now in (first.0..third.0).step_by(15 * 60).map(Seconds) {
            let expected = if now < second {
                (first, second)
            } else {
                (second, third)
            };
            let found = (schedule.latest(first, now), schedule.next(now).unwrap());
            assert_eq!(
                found,
                expected,
                "`{expression}` in {tz}, {} s after {}",
                now.0 - first.0,
                dues[0]
            );
        }
    }
}

/// The seconds field doesn't affect whether a schedule has a fixed local time or follows real time.
#[test]
fn seconds_follow_their_minute_across_daylight_saving_changes() {
    // Berlin's clocks change at 01:00 UTC. Each due time is in seconds after `start`.
    for (expression, start, dues) in [
        ("*/30 30 2 * * *", "03-28T00:00", [3_600, 88_200, 88_230]),
        ("*/30 30 2 * * *", "10-31T00:00", [1_800, 1_830, 91_800]),
        ("*/30 * * * * *", "03-28T00:59", [30, 60, 90]),
        ("*/30 * * * * *", "10-31T00:59", [30, 60, 90]),
        ("15 30 * * * *", "10-31T00:00", [1_815, 5_415, 9_015]),
    ] {
        let schedule = Schedule::cron(expression, "Europe/Berlin").unwrap();
        let start = time(start);
        let found: Vec<_> = schedule.after(start).take(3).collect();
        assert_eq!(
            found,
            dues.map(|due| Seconds(start.0 + due)),
            "{expression}"
        );
    }
}

#[test]
fn different_spellings_produce_the_same_schedule() {
    let text = |expression, tz| Schedule::cron(expression, tz).unwrap().to_string();
    assert_eq!(
        text(" 0  2 * * mon\r\n", "europe/berlin\r"),
        text("0 2 * * MON", "Europe/Berlin")
    );
    assert_eq!(text("0 0 2 * * Monday *", "UTC"), "0 2 * * MON in UTC");
    assert_eq!(
        Schedule::cron("@daily", "UTC").unwrap().next(Seconds(1)),
        Some(Seconds(86_400))
    );
}

#[test]
fn days_and_weekdays_combine_as_in_a_crontab() {
    for (expression, dues, warns) in [
        ("0 3 */1 * 1", ["01-04", "01-11", "01-18"], false),
        ("0 3 15 * */1", ["01-15", "02-15", "03-15"], false),
        ("0 3 1-7 * */7", ["01-03", "02-07", "03-07"], false),
        ("0 3 */100,1-7 * MON", ["01-04", "02-01", "03-01"], false),
        ("0 3 2 * MON", ["01-02", "01-04", "01-11"], false),
        ("0 3 */10 * MON", ["01-01", "01-04", "01-11"], true),
        ("0 3 * * MON/2", ["01-01", "01-03", "01-04"], true),
        ("*/90 3 * * *", ["01-01", "01-02", "01-03"], true),
    ] {
        let schedule = Schedule::cron(expression, "UTC").unwrap();
        let found: Vec<_> = schedule.after(time("01-01T00:00")).take(3).collect();
        assert_eq!(
            found,
            dues.map(|day| time(&format!("{day}T03:00"))),
            "{expression}"
        );
        assert_eq!(schedule.warning().is_some(), warns, "{expression}");
    }
}

#[test]
fn a_formatted_date_includes_its_time_zone() {
    let schedule = Schedule::parse(
        &Schedule::cron("@daily", "Europe/Berlin")
            .unwrap()
            .to_string(),
    )
    .unwrap();
    let due = schedule.next(time("01-01T00:00")).unwrap();
    assert_eq!(
        schedule.date(due),
        "2027-01-02T00:00:00+01:00[Europe/Berlin]"
    );
}

#[test]
fn errors_explain_the_mistake() {
    for (expression, tz, cause) in [
        ("0 0 2 * * 1", "UTC", "`0 0 2 * * MON` as in Spring"),
        ("0 2 * * ? *", "UTC", "remove the year field"),
        ("0 2 * * * 2027", "UTC", "remove the year field"),
        ("0 0 2 * * ? 2027", "UTC", "remove the year field"),
        ("CRON_TZ=Europe/Berlin 0 2 * * *", "UTC", "`tz`"),
        ("0 2 * * * curl -u me:secret", "UTC", "command"),
        ("0 2 * * * # nightly", "UTC", "comment"),
        ("@daily ./secret", "UTC", "command"),
        ("0 1, 13 * * *", "UTC", "space"),
        ("@every 5m", "UTC", "`every`"),
        ("1h", "UTC", "`every`"),
        ("@dialy", "UTC", "`@daily`"),
        (
            "0 25 * * *",
            "UTC",
            "`25` as its hour; expected a value (0 to 23)",
        ),
        (
            "0 22-2 * * *",
            "UTC",
            "as its hour, but a range can't run backwards",
        ),
        (
            "0 2 * * FRI-MON",
            "UTC",
            "as its weekday, but a range can't run backwards",
        ),
        ("0 2 * * mondy", "UTC", "`SUN` to `SAT`"),
        ("0 0 30 2 *", "UTC", "doesn't match any date"),
        ("0 2 * * *", "Berlin", "not a valid time zone"),
    ] {
        let error = Schedule::cron(expression, tz).unwrap_err().to_string();
        assert!(
            error.contains(cause) && !error.to_lowercase().contains("secret"),
            "{error}"
        );
    }
}
