//! Durations as people write them.

#![no_main]

use distlock_duration::{parse, parse_or_seconds};

libfuzzer_sys::fuzz_target!(|text: &str| distlock_fuzz::with_memory_limit(text, check));

fn check(text: &str) {
    let or_seconds = parse_or_seconds(text);
    let Ok(duration) = parse(text) else { return };
    assert_eq!(or_seconds, Ok(duration));
    let seconds = duration.as_secs();
    let nanos = duration.subsec_nanos();
    for written in [
        format!("{seconds}s {nanos}ns"),
        format!("PT{seconds}.{nanos:09}S"),
    ] {
        assert_eq!(parse(&written), Ok(duration), "{written}");
    }
}
