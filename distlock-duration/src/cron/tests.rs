#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

use std::collections::BTreeSet;
use std::iter::successors;

use chrono::DateTime;
use croner::parser::{CronParser, Seconds};
use fastrand::Rng;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::names::WEEKDAYS;
use super::{parse, portable};

/// The last second of 2026.
const START: i64 = 1_798_761_599;
const YEAR_SECS: i64 = 365 * 86_400;

/// How many due times to compare for each random expression.
const COMPARED: usize = 20;

fn times(pattern: croner::Cron, after: i64) -> impl Iterator<Item = i64> {
    let next = move |time: &i64| {
        let time = Timestamp::from_second(*time).unwrap();
        let next = pattern.find_next_occurrence(&time.to_zoned_datetime(TimeZone::UTC), false);
        Some(next.ok()?.timestamp().as_second())
    };
    successors(Some(after), next).skip(1)
}

fn due_times(text: &str, after: i64) -> impl Iterator<Item = i64> + use<> {
    let expression = parse(text).unwrap_or_else(|error| panic!("`{text}` {error}"));
    times(expression.pattern, after)
}

fn runs_in_2027(text: &str) -> usize {
    let times = due_times(text, START);
    times.take_while(|time| *time <= START + YEAR_SECS).count()
}

/// Returns each expression that an error message suggests, along with its explanation.
fn forms(error: &str) -> Vec<(&str, &str)> {
    let (_, choices) = error.split_once("differently; write `").expect(error);
    let choices = choices.split("; or `");
    choices.map(|it| it.split_once('`').unwrap()).collect()
}

/// Returns the expression that a user of `scheduler` ends up with: either `text`, or the form that
/// the error suggests.
fn followed(text: &str, scheduler: &str) -> String {
    let Err(error) = parse(text) else {
        return text.to_owned();
    };
    let mut forms = forms(&error).into_iter();
    let form = forms.find(|(_, explanation)| explanation.contains(scheduler));
    let (form, _) = form.unwrap_or_else(|| panic!("`{text}` {error}"));
    form.to_owned()
}

#[test]
fn the_saved_text_has_five_fields_unless_it_needs_seconds() {
    for (text, saved) in [
        ("0 0 2 * * *", "0 2 * * *"),
        ("00 0 2 * * ? *", "0 2 * * ?"),
        ("0 0 9 ? * Monday-Friday", "0 9 ? * MON-FRI"),
        ("0 9 * april,July tues,Thurs", "0 9 * APR,JUL TUE,THU"),
        ("0 0 12 1/1 * ? *", "0 12 1/1 * ?"),
        ("0 0 9 ? * Monday#1", "0 9 ? * MON#1"),
        ("0 0 9 ? * FRIL", "0 9 ? * FRIL"),
        ("0 0 9 LW * ?", "0 9 LW * ?"),
        ("0 0 9 * * SAT-SUN", "0 9 * * SAT-SUN"),
        ("0 0 9 * * 0,6", "0 9 * * 0,6"),
        ("0 0 9 */1 * 1-7", "0 9 */1 * 1-7"),
        ("0 0 9 1-7 * +Mon", "0 9 1-7 * +MON"),
        ("0 0 9 1-7 * |Mon", "0 9 1-7 * MON"),
        ("0 0 9 */31 * |Mon", "0 9 1-31/31 * MON"),
        ("1/5 * * * * * *", "1/5 * * * * *"),
        ("30 0 9 1-7 * |Monday", "30 0 9 1-7 * |MON"),
    ] {
        let expression = parse(text).unwrap_or_else(|error| panic!("`{text}` {error}"));
        assert_eq!(expression.text, saved);
        assert_eq!(expression.warning, None, "{text}");
    }
}

/// Older versions give the saved text to `croner`, configured without seconds.
#[test]
fn an_older_version_reads_the_saved_text_the_same_way_or_rejects_it() {
    let older = CronParser::builder().seconds(Seconds::Disallowed);
    let older = older.sloppy_ranges(true).build();
    for days in ["* July Monday", "1-7 * +Mon", "1/9 * |Mon", "L * ? *"] {
        let on_the_minute = format!("0 0 9 {days}");
        let pattern = older.parse(&parse(&on_the_minute).unwrap().text).unwrap();
        let expected = due_times(&on_the_minute, START).take(COMPARED);
        assert!(times(pattern, START).take(COMPARED).eq(expected), "{days}");

        let with_seconds = parse(&format!("30 0 9 {days}")).unwrap();
        assert!(older.parse(&with_seconds.text).is_err(), "{days}");
    }
}

#[test]
fn a_seconds_step_counts_from_its_start_value() {
    let times = due_times("1/5 * * * * *", START + 50).map(|time| time - START - 1);
    assert_eq!(times.take(4).collect::<Vec<_>>(), [51, 56, 61, 66]);
}

#[test]
fn the_error_for_a_day_and_a_weekday_suggests_both_interpretations() {
    assert_eq!(
        parse("0 0 9 1-7 * Mon").unwrap_err(),
        "is ambiguous because schedulers interpret its day and weekday fields differently; write \
         `0 0 9 1-7 * +MON` if both the day and the weekday must match, as in the `cron` crate and \
         Spring; or `0 0 9 1-7 * |MON` if either the day or the weekday may match, as in `croner` \
         by default (but not in `tokio-cron-scheduler`, which requires both to match)"
    );
    for (text, runs) in [
        ("0 0 9 1-7 * Mon", &[12, 124][..]),
        ("30 0 9 1-7 * Mon *", &[12, 124]),
        ("0 0 0 1/1 * Mon", &[52, 365]),
        ("0 0 0 */1 * Mon", &[52, 365]),
        ("0 0 0 15 * */1", &[12, 365]),
        ("0 0 0 13 * 6", &[1, 3, 61]),
        ("0 0 0 1-7 * 5L", &[96]),
        ("0 0 0 30 2 Mon", &[4]),
    ] {
        let error = parse(text).unwrap_err();
        let forms = forms(&error).into_iter();
        let found: Vec<_> = forms.map(|(form, _)| runs_in_2027(form)).collect();
        assert_eq!(found, runs, "`{text}` {error}");
    }
}

/// Spring and Quartz can't run here, so the table lists the days that follow from their rules.
#[test]
fn the_error_for_an_ambiguous_weekday_suggests_a_form_per_scheduler() {
    for (weekday, in_quartz, in_spring, in_croner) in [
        ("1", "SUN", "MON", "MON"),
        ("7", "SAT", "SUN", "SUN"),
        ("1-5", "SUN-THU", "MON-FRI", "MON-FRI"),
        ("6,7", "FRI-SAT", "SUN,SAT", "SUN,SAT"),
        ("MON,4", "MON,WED", "MON,THU", "MON,THU"),
        (
            "*/2",
            "SUN,TUE,THU,SAT",
            "SUN-MON,WED,FRI",
            "SUN,TUE,THU,SAT",
        ),
        ("*/7", "SUN", "MON", "SUN"),
        ("MON/2", "MON,WED,FRI", "SUN-MON,WED,FRI", "SUN-MON,WED,FRI"),
        ("SUN-SUN", "SUN", "SUN-SAT", "SUN"),
        ("6#3", "FRI#3", "SAT#3", "SAT#3"),
        ("6L", "FRIL", "SATL", "SATL"),
    ] {
        for (scheduler, days) in [
            ("Quartz", in_quartz),
            ("Spring", in_spring),
            ("`croner`", in_croner),
        ] {
            let form = followed(&format!("5 0 9 ? * {weekday}"), scheduler);
            assert_eq!(form, format!("5 0 9 ? * {days}"), "{weekday}, {scheduler}");

            let in_crontab = due_times(&format!("0 9 * * {days}"), START).map(|time| time + 5);
            let found = due_times(&form, START).take(COMPARED);
            assert!(found.eq(in_crontab.take(COMPARED)), "{form}");
        }
    }
}

/// Each of these is interpreted differently, or rejected, by some version of `croner`.
#[test]
fn a_weekday_means_the_same_with_each_version_of_croner() {
    for (weekday, days) in [
        ("MON/2", "MON,WED,FRI,SUN"),
        ("1/1", "0-6"),
        ("4/3", "THU,SUN"),
        ("+SAT/1", "SAT,SUN"),
        ("TUE,FRI/2", "TUE,FRI,SUN"),
        ("5/2#1", "FRI#1,SUN#1"),
        ("5/2#L", "FRI#L,SUN#L"),
        ("5/2L", "FRI#L,SUN#L"),
        ("FRI-SATL", "FRI#L,SAT#L"),
        ("*/3L", "SUN#L,WED#L,SAT#L"),
        ("FRI#2L", "FRI#L"),
        ("5LL", "FRI#L"),
    ] {
        let text = format!("0 9 * * {weekday}");
        let expected = due_times(&format!("0 9 * * {days}"), START).take(COMPARED);
        assert!(
            due_times(&text, START).take(COMPARED).eq(expected),
            "{weekday}"
        );
        assert_eq!(parse(&text).unwrap().text, text);
    }
}

/// Unlike comparing due times, this detects a missing rewrite even with the `croner` version in our
/// lock file.
#[test]
fn weekdays_that_croner_versions_disagree_on_are_rewritten() {
    for (weekday, rewritten) in [
        ("MON/2,5/2#1", "MON-7/2,5-7/2#1"),
        ("+1/1", "+1-7/1"),
        ("5L,5-6L,5#2L", "5#L,5-6#L,5#L"),
        ("+*/2,?/2,/2,1-5/2,FRI#2", "+*/2,?/2,/2,1-5/2,FRI#2"),
    ] {
        let found = portable::rewrite(&format!("1/5 1/5 1/5 L 1/5 {weekday}"));
        assert_eq!(found, Some(format!("1/5 1/5 1/5 L 1/5 {rewritten}")));
    }
}

#[test]
fn a_misplaced_l_is_rejected() {
    for weekday in ["L", "*L", "5L-6L", "1-5L/2", "5L#2", "5#-L", "1-5#2-3L"] {
        let error = parse(&format!("0 9 * * {weekday}")).unwrap_err();
        assert!(error.contains("as its weekday"), "`{weekday}` {error}");
    }
}

#[test]
fn the_forms_suggested_for_a_bare_l_are_accepted() {
    for weekday in ["SAT", "FRIL"] {
        let expression = parse(&format!("0 0 2 ? * {weekday}")).unwrap();
        assert_eq!(expression.text, format!("0 2 ? * {weekday}"));
    }
}

#[test]
fn errors_in_expressions_with_extra_fields_name_the_cause() {
    for (text, cause) in [
        ("0 2 * * ? *", "remove the year field"),
        ("cron(0 9 * * ? *)", "sixth field is a year"),
        ("cron(0/15 * ? * MON-FRI 2027)", "sixth field is a year"),
        ("0 18 ? * MON-FRI *", "remove the year field"),
        ("0 10 1 * ? 2027-2030", "remove the year field"),
        ("0 2 * * * 2027", "remove the year field"),
        ("0 0 2 * * ? 2027", "remove the year field or set it to `*`"),
        ("0 0 2 * * * * *", "or six with the seconds first"),
        (
            "60 0 2 * * *",
            "`60` as its second; expected a value (0 to 59)",
        ),
        ("0 2 * * MON *", "starts with a seconds field"),
        ("0 0 2 L-3 * ?", "offsets from the last day"),
        ("0 2 L-3 * *", "offsets from the last day"),
        ("0 0 2 ? * L", "write `SAT` for every Saturday"),
        ("0 0 2 * * Mondays", "invalid weekday in its sixth field"),
        ("0 0 2 1 * |", "invalid weekday in its sixth field"),
        ("0 0 2 1 * |+MON", "invalid weekday in its sixth field"),
        ("0 0 2 ? * FRI-MON", "a range can't run backwards"),
        ("0 0 2 * * |MON", "needs both a day and a weekday"),
        ("0 0 2 30 2 ?", "doesn't match any date"),
        ("0 0 2 30 2 +1", "doesn't match any date"),
        ("0 2 * * * ./secret", "remove any trailing command"),
        ("0 2 * * * login secret", "remove the trailing command"),
        ("0 0 2 * * 1 ./secret", "remove the trailing command"),
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.contains(cause), "`{text}` {error}");
        assert!(!error.contains("SECRET"), "`{text}` {error}");
    }
}

#[test]
fn the_error_for_an_embedded_time_zone_suggests_tz() {
    for text in [
        "0 9 * * * America/New_York",
        "0 9 * * ? America/New_York",
        "0 9 * * * -0500",
        "0 9 * * * GMT +8",
        "0 0 9 * * * EST",
        "0 0 9 * * * -05:00",
        "0 0 9 * * * -0500",
        "0 0 9 * * ? * Asia/Tokyo",
        "@daily Europe/Berlin",
        "CRON_TZ=Asia/Tokyo 0 9 * * *",
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.contains("use the `tz` option"), "`{text}` {error}");
    }
}

#[test]
fn a_surprising_field_triggers_a_warning() {
    for (text, advice) in [
        ("*/90 * * * * *", "the step of its second is too long"),
        ("0 0 9 31W * ?", "unlike in Spring"),
    ] {
        let warning = parse(text).unwrap().warning.unwrap_or_default();
        assert!(warning.contains(advice), "`{text}`: {warning}");
    }
}

/// Returns a field with values from `min` to `max`. `names` has the name of each value, starting at
/// `min`.
fn random_field(rng: &mut Rng, min: usize, max: usize, names: &[&str]) -> String {
    let entry = |rng: &mut Rng| {
        let from = rng.usize(min..=max);
        let to = rng.usize(from..=max);
        let step = rng.usize(1..=max.min(12));
        let name = |value: usize| names[value - min];
        match rng.u8(..if names.is_empty() { 6 } else { 12 }) {
            0 | 1 => from.to_string(),
            2 => format!("{from}-{to}"),
            3 => format!("*/{step}"),
            4 => format!("{from}/{step}"),
            5 => format!("{from}-{to}/{step}"),
            6 | 7 => name(from).to_owned(),
            8 => name(from)[..3].to_lowercase(),
            9 | 10 => format!("{}-{}", name(from), name(to)),
            _ => format!("{}-{}/{step}", name(from), name(to)),
        }
    };
    match rng.u8(..6) {
        0 | 1 => "*".to_owned(),
        2 => format!("{},{}", entry(rng), entry(rng)),
        _ => entry(rng),
    }
}

/// Returns an expression that the `cron` crate accepts, with names from the two lists.
fn random_expression(rng: &mut Rng, months: &[&str], weekdays: &[&str]) -> String {
    let mut fields = vec![
        random_field(rng, 0, 59, &[]),
        random_field(rng, 0, 59, &[]),
        random_field(rng, 0, 23, &[]),
        random_field(rng, 1, 28, &[]),
        random_field(rng, 1, 12, months),
        random_field(rng, 1, 7, weekdays),
    ];

    // Use one due time per day, so that the comparison covers enough dates.
    if rng.u8(..3) > 0 {
        fields[0] = rng.choice(["0", "30"]).unwrap().to_owned();
        fields[1] = rng.u8(..60).to_string();
        fields[2] = rng.u8(..24).to_string();
    }
    if rng.u8(..4) == 0 {
        fields[rng.choice([3, 5]).unwrap()] = "?".to_owned();
    }
    if rng.bool() {
        fields.push("*".to_owned());
    }
    fields.join(" ")
}

/// Compares our due times for random expressions with those of `scheduler`, which `expected`
/// computes.
fn compare(
    scheduler: &str,
    [months, weekdays]: [&[&str]; 2],
    expected: impl Fn(&str, i64) -> Vec<i64>,
) {
    let mut rng = Rng::with_seed(1);
    let mut seen = BTreeSet::new();
    for _ in 0..500 {
        let text = random_expression(&mut rng, months, weekdays);
        let after = START + rng.i64(0..YEAR_SECS);
        let expected = expected(&text, after);
        assert!(!expected.is_empty(), "{text}");

        let form = followed(&text, scheduler);
        let saved = parse(&form).unwrap().text;
        for ours in [&form, &saved] {
            let found: Vec<_> = due_times(ours, after).take(expected.len()).collect();
            assert_eq!(found, expected, "`{text}` as `{ours}`, after {after}");
        }

        assert_eq!(parse(&saved).unwrap().text, saved);
        seen.insert((form == text, saved.split(' ').count()));
    }

    // The run must include both accepted and rejected expressions, with and without seconds.
    assert_eq!(seen, [(false, 5), (false, 6), (true, 5), (true, 6)].into());
}

#[test]
#[ignore = "needs much CPU time"]
fn due_times_match_the_cron_crate() {
    let months = "January February March April May June July August September October November \
                  December";
    let weekdays = "Sunday Monday Tuesday Wednesday Thursday Friday Saturday";
    let [months, weekdays] = [months, weekdays].map(|names| names.split(' ').collect::<Vec<_>>());

    compare("`cron`", [&months, &weekdays], |text, after| {
        let schedule: cron::Schedule = text.parse().unwrap();
        let times = schedule.after(&DateTime::from_timestamp(after, 0).unwrap());
        times.take(COMPARED).map(|time| time.timestamp()).collect()
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn due_times_match_croner() {
    let parser = CronParser::builder().sloppy_ranges(true).build();
    compare("`croner`", [&[], &WEEKDAYS], |text, after| {
        // Versions of `croner` disagree about a step from a single weekday, so spell out where the
        // range ends.
        let mut fields: Vec<_> = text.split(' ').collect();
        let year = fields.split_off(6).concat();
        let text = portable::rewrite(&fields.join(" ")).unwrap();

        let times = times(parser.parse(&format!("{text} {year}")).unwrap(), after);
        times.take(COMPARED).collect()
    });
}
