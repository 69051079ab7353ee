//! The chart at the top of the page: the speed of the recommended calls, beside hand-written code
//! that does the same.

use std::fmt::Write;

use crate::contender::Contender;
use crate::report::Section;
use crate::workloads::Workload::{self, Idempotent, Postgres, Shared, Tls};

const GROUPS: [(&str, Workload, &str); 4] = [
    ("Redis", Shared, "distlock, `wait`"),
    (
        "Redis, idempotent",
        Idempotent,
        "distlock, `wait`, `idempotent`",
    ),
    ("Redis over TLS", Tls, "distlock, `wait`"),
    ("PostgreSQL", Postgres, "distlock, `wait`"),
];

/// The colours of the cases.
const FILLS: [&str; 3] = ["#9ecae1", "#4292c6", "#08519c"];

/// Where the bars begin, and how long the longest one is.
const LEFT: f64 = 230.0;
const WIDTH: f64 = 430.0;

pub(crate) fn svg(sections: &[Section]) -> String {
    let group = |(title, workload, mode): (&'static str, Workload, &str)| {
        let section = sections
            .iter()
            .find(|section| section.workload == workload)?;
        let mode = Contender::all().find(|contender| contender.name == mode)?;
        let bars = section
            .cases
            .iter()
            .filter_map(|case| Some((case.name.as_str(), case.speed(mode)?.median)));
        Some((title, bars.collect()))
    };
    draw(&GROUPS.into_iter().filter_map(group).collect::<Vec<_>>())
}

fn draw(groups: &[(&str, Vec<(&str, f64)>)]) -> String {
    let unit = WIDTH
        / groups
            .iter()
            .flat_map(|(_, bars)| bars)
            .fold(1.0, |most, (_, speed)| speed.max(most));
    let (mut body, mut y) = (String::new(), 50);
    for (title, bars) in groups {
        let _ = writeln!(
            body,
            r#"<text x="10" y="{}" font-weight="bold">{title}</text>"#,
            y + 13
        );
        for ((case, speed), fill) in bars.iter().zip(FILLS) {
            let (width, line) = (speed * unit, y + 13);
            let _ = writeln!(
                body,
                r#"<text x="{}" y="{line}" text-anchor="end">{case}</text>"#,
                LEFT - 8.0
            );
            let _ = writeln!(
                body,
                r#"<rect x="{LEFT}" y="{y}" width="{width:.0}" height="17" fill="{fill}"/>"#
            );
            let _ = writeln!(
                body,
                r#"<text x="{:.0}" y="{line}">{speed:.2}</text>"#,
                LEFT + width.max(unit) + 6.0
            );
            y += 20;
        }
        y += 12;
    }
    let one = LEFT + unit;
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="720" height="{y}" font-family="sans-serif" font-size="13">
<rect width="720" height="{y}" fill="white"/>
<text x="10" y="20" font-size="15">Calls per second of distlock, as a multiple of hand-written code</text>
{body}<path d="M{one:.0} 45V{y}" stroke="black" stroke-dasharray="4"/>
<text x="{one:.0}" y="40" text-anchor="middle">hand-written</text>
</svg>
"#
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn bars_and_baseline_have_one_scale() {
        let chart = super::draw(&[("Redis", vec![("1 task", 0.5), ("64 tasks", 2.0)])]);
        assert!(
            [r#"width="108""#, r#"width="430""#, "M445 "]
                .iter()
                .all(|part| chart.contains(part)),
            "{chart}"
        );
    }
}
