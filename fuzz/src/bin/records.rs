//! Fuzzes the stored texts: records, the envelopes of files, result records and marks.

#![no_main]

use distlock_runtime::{fuzz_calls, fuzz_stores};

libfuzzer_sys::fuzz_target!(|data: &[u8]| distlock_fuzz::with_memory_limit(data, check));

fn check(data: &[u8]) {
    fuzz_stores::envelope(data);
    if let Ok(text) = str::from_utf8(data) {
        fuzz_stores::record(text);
        fuzz_calls::result(text);
        fuzz_calls::mark(text);
    }
}
