//! The names of months and weekdays.

pub(super) const WEEKDAYS: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];

/// The names that the `cron` crate accepts in addition to the three-letter ones.
const LONG_NAMES: [&str; 20] = [
    "JANUARY",
    "FEBRUARY",
    "MARCH",
    "APRIL",
    "JUNE",
    "JULY",
    "AUGUST",
    "SEPTEMBER",
    "OCTOBER",
    "NOVEMBER",
    "DECEMBER",
    "SUNDAY",
    "MONDAY",
    "TUESDAY",
    "TUES",
    "WEDNESDAY",
    "THURSDAY",
    "THURS",
    "FRIDAY",
    "SATURDAY",
];

/// Abbreviates each long name in `text` to three letters. `text` must be uppercase.
pub(super) fn shortened(text: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphabetic();
    let mut shortened = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let is_long = LONG_NAMES.contains(&word);
        shortened.push_str(if is_long { &word[..3] } else { word });
        shortened.push_str(&piece[word.len()..]);
    }
    shortened
}
