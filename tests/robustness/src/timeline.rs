//! Renders the timeline of a violation, which shows who held the key at each moment, and which
//! faults were injected in the meantime.

use std::fmt::Write as _;
use std::time::Duration;

use crate::check::{Checked, Violation};
use crate::history::{Event, Hold, What};
use crate::loss::Loss;
use crate::scale::scaled;
use crate::timestamp::Timestamp;

/// How much time a timeline shows before and after its violation.
const MARGIN: Duration = Duration::from_millis(800);

/// The lock holders and journal events from shortly before to shortly after a violation.
struct Window<'a> {
    from: Timestamp,
    to: Timestamp,
    holds: Vec<&'a Hold>,
    events: Vec<&'a Event>,
}

impl<'a> Window<'a> {
    fn of(violation: &Violation, checked: &'a Checked) -> Window<'a> {
        let (from, to) = (
            violation.at.saturating_sub(scaled(MARGIN)),
            violation.at.saturating_add(scaled(MARGIN)),
        );
        let holds = checked
            .holds
            .iter()
            .filter(|hold| hold.key == violation.key && hold.to >= from && hold.from <= to);
        let holds: Vec<&Hold> = holds.collect();
        let is_relevant = |event: &&Event| match &event.what {
            What::Fault(_) | What::Lost(_) => true,
            What::Late { key, .. }
            | What::Saved { key, .. }
            | What::Got { key, .. }
            | What::Effect { key, .. }
            | What::Unsettled { key, .. }
            | What::Unreleased { key, .. }
            | What::Suspended { key, .. }
            | What::Resumed { key, .. }
            | What::Began(key)
            | What::Finished(key) => *key == violation.key,
            What::Grant { holder, .. } => holds.iter().any(|hold| hold.token == *holder),
            _ => false,
        };
        let shown = checked
            .events
            .iter()
            .filter(|event| (from..=to).contains(&event.at))
            .filter(is_relevant);
        Window {
            from,
            to,
            events: shown.collect(),
            holds,
        }
    }

    fn seconds(&self, at: Timestamp) -> f64 {
        (at.clamp(self.from, self.to) - self.from).as_secs_f64()
    }
}

/// Formats the timeline. It has a line for each fault, and for each time that a holder starts or
/// stops using the lock.
pub(crate) fn render(violation: &Violation, checked: &Checked) -> String {
    let window = Window::of(violation, checked);
    let mut lines: Vec<(Timestamp, String)> = Vec::new();
    for hold in &window.holds {
        lines.push((
            hold.from,
            format!("{} holds `{}` ({})", hold.token, hold.key, hold.kind),
        ));
        lines.push((hold.to, format!("{} has done its last step", hold.token)));
    }
    lines.extend(
        window
            .events
            .iter()
            .filter_map(|event| Some((event.at, line(event)?))),
    );
    lines.sort();
    let mut text = format!("VIOLATION: {}\n", violation.what);
    for (at, line) in lines {
        let mark = if at == violation.at { ">" } else { " " };
        // Writing to a string can't fail.
        let _ = writeln!(text, "{mark} {:>7.3} s  {line}", window.seconds(at));
    }
    text
}

fn line(event: &Event) -> Option<String> {
    Some(match &event.what {
        What::Fault(what) => format!("fault: {what}"),
        What::Lost(Loss { why, from, to, .. }) => {
            let within = *to - *from;
            format!("a server has forgotten what it granted, now or within {within:?}: {why}")
        }
        What::Grant {
            holder,
            fence: Some(fence),
        } => format!("{holder} has the fencing token {fence}"),
        What::Late { by, .. } => format!("{} is {by:?} late", event.who),
        What::SlowRelease { token, .. } => {
            format!("client {} has ended a slow release of {token}", event.who)
        }
        What::Unsettled { token, began, .. } => format!(
            "client {} has released {token} in {:?}, but a delayed request may set it",
            event.who,
            event.at - *began
        ),
        What::Unreleased { token, began, .. } => format!(
            "client {} has failed to release {token} after {:?}",
            event.who,
            event.at - *began
        ),
        What::Settled { token } => {
            format!("client {} has no result of {token} left to save", event.who)
        }
        What::Saved { token, .. } => {
            format!("client {} has saved the result of {token}", event.who)
        }
        What::Effect { .. } => format!("{} has its effect", event.who),
        What::Suspended { token, .. } => format!("{} has suspended its lock as {token}", event.who),
        What::Resumed { token, .. } => format!("{} has resumed {token}", event.who),
        What::Began(_) => format!("{} begins its run", event.who),
        What::Finished(_) => format!("{} finishes its run", event.who),
        What::Got { token, .. } => format!("{} gets the result of {token}", event.who),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::check;

    #[test]
    fn a_timeline_shows_the_violation_and_nearby_faults() {
        let journal = "200000000 - fault Stop of 1 for 900 ms\n100000001 0.1 grant 0.1/1/k -\n";
        let holders = "100000000 start 0.1/1/k x k\n300000000 start 0.2/2/k x k\n400000000 step 0.1/1/k x k\n";
        let checked = check(journal, holders);
        let violation = checked.violations.first().expect("an overlap");
        let text = render(violation, &checked);
        for part in [
            "VIOLATION: 0.2/2/k (x) held `k` beside 0.1/1/k (x)",
            "0.100 s  0.1/1/k holds",
            "Stop of 1",
        ] {
            assert!(text.contains(part), "there is no {part} in {text}");
        }
    }
}
