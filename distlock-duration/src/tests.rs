use super::*;

#[test]
fn each_notation_is_parsed() {
    for (millis, texts) in [
        (500, &["500ms", "500MS", "0.5s", "PT0.5S", "PT0,5S"][..]),
        (
            30_000,
            &[
                "30s",
                "30S",
                " 30 s\r",
                "\u{feff}30s",
                "30sec",
                "PT30S",
                "pt30s",
            ],
        ),
        (600_000, &["10m", "10 m", "10min", "10Min", "PT10M"]),
        (
            5_400_000,
            &["1h30m", " 1h 30m ", "1.5h", "1.5H", "PT1H30M", "PT90M"],
        ),
        (86_400_000, &["1d", "1D", "24H", "P1D", "P0DT24H"]),
        (694_861_000, &["P1W1DT1H1M1S"]),
        (2_630_016_000, &["1month"]),
        (31_536_000_000, &["365d", "1y", "1 Year", "12months"]),
        (31_557_600_000, &["31557600s"]),
        (0, &["0", "0s", "PT0S"]),
    ] {
        for text in texts {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }
}

#[test]
fn errors_explain_the_mistake() {
    for (part, texts) in [
        ("is missing a unit", &["30", "1m 30"][..]),
        ("write `\"1h30m\"`", &["1h30"]),
        ("unknown unit `Parsecs`", &["30 Parsecs"]),
        (
            "`m` for minutes",
            &["10M", "10 M", "1.5M", "1h30M", "1H30M", "1M30s"],
        ),
        ("`\"PT10M\"` for minutes", &["P10M", "p1y", "P1MT1H"]),
        (
            "ISO 8601",
            &[
                "PT", "P1", "P1DT", "P1H", "PT1D", "PT1S1M", "PT1M1M", "PT1MS", "PT1 S", "PT-1S",
            ],
        ),
        ("can't be negative", &["-5s", "-PT5S"]),
        ("is not a duration;", &["", "soon", "P", "plenty", "1s,2s"]),
        (
            "out of range",
            &["99999999999999999999s", "18446744073709551615s 1000ms"],
        ),
    ] {
        for text in texts {
            assert!(
                parse(text).is_err_and(|problem| problem.contains(part)),
                "`{text}`: {:?}",
                parse(text)
            );
        }
    }
}

#[test]
fn a_bare_number_can_mean_seconds() {
    for (text, millis) in [("30", 30_000), (" 0.5 ", 500), ("2m", 120_000)] {
        assert_eq!(
            parse_or_seconds(text),
            Ok(Duration::from_millis(millis)),
            "{text}"
        );
    }
    for text in ["", "-1", "nan", "inf", "1e99", "1m 30"] {
        assert!(parse_or_seconds(text).is_err(), "{text}");
    }
}

#[test]
fn all_notations_of_a_random_duration_agree() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..10_000 {
        let [d, h, m, s, ms] = [400, 100, 100, 100, 1_000].map(|limit| random.u64(..limit));
        let duration = Duration::from_millis((((d * 24 + h) * 60 + m) * 60 + s) * 1_000 + ms);
        for text in [
            format!("P{d}DT{h}H{m}M{s}.{ms:03}S"),
            format!("{d}D {h}H {m}m {s}S {ms}ms"),
            humantime::format_duration(duration).to_string(),
        ] {
            assert_eq!(parse(&text), Ok(duration), "{text}");
        }
    }
}

#[test]
fn random_strings_parse_the_same_as_in_humantime() {
    let pieces: Vec<_> = "0|1|25|1|7|999999999999|.|,| |-|s|m|h|d|ms|µs|min|month|y|M|H|P|T|é"
        .split('|')
        .collect();
    let mut random = fastrand::Rng::with_seed(2);
    let mut accepted = 0;
    for _ in 0..200_000 {
        let text: String = (0..random.usize(..8))
            .filter_map(|_| random.choice(&pieces).copied())
            .collect();
        let ours = parse(&text);
        match humantime::parse_duration(&text) {
            Ok(_) if text.contains('M') => assert!(ours.is_err(), "{text}"),
            // This is the only difference, and `each_notation_is_parsed` covers it.
            Ok(_) if matches!(text.replace(' ', "").as_str(), "1y" | "12month") => {}
            Ok(theirs) => {
                assert_eq!(ours, Ok(theirs), "{text}");
                accepted += 1;
            }
            Err(_) => {}
        }
    }
    assert!(accepted > 1_000, "only {accepted} texts were durations");
}
