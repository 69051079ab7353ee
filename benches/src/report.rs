//! Formats a workload's results as a section of the report.

use crate::contender::Contender;
use crate::lineup::LIBRARIES;
use crate::rounds::Measured;
use crate::statistics::{Spread, quantile, sorted};
use crate::workloads::kind::Workload;

pub(crate) struct Section {
    pub(crate) workload: Workload,
    pub(crate) title: &'static str,
    /// A description of what was measured.
    pub(crate) about: String,
    /// The name of each metric that a round measures, and the quantile to show for it. Lower is
    /// better for all metrics.
    pub(crate) figures: &'static [(&'static str, Shown)],
    pub(crate) cases: Vec<Case>,
}

/// Which quantile of the per-round measurements to show, from 0 to 1.
type Shown = f64;
pub(crate) const MEDIAN: Shown = 0.5;
pub(crate) const MOST: Shown = 1.0;

pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) measured: Measured,
}

impl Case {
    /// Returns the contender's measurements for each round, or the reason why there are none.
    fn rounds(&self, contender: &Contender) -> Result<&[Vec<f64>], &str> {
        let found = self
            .measured
            .iter()
            .find(|(who, _)| who.name == contender.name);
        let (_, rounds) = found.ok_or("is not measured")?;
        rounds.as_deref().map_err(String::as_str)
    }

    /// Returns a contender's speed relative to the first contender, compared round by round. A
    /// value of 2 means twice as fast.
    pub(crate) fn speed(&self, contender: &Contender) -> Option<Spread> {
        self.speed_against(self.measured.first()?.0, contender)
    }

    /// Like [`speed`](Self::speed), but relative to `baseline`.
    pub(crate) fn speed_against(
        &self,
        baseline: &Contender,
        contender: &Contender,
    ) -> Option<Spread> {
        let costs = |of| {
            Some(
                self.rounds(of)
                    .ok()?
                    .iter()
                    .map(|round| round[0])
                    .collect::<Vec<_>>(),
            )
        };
        Spread::of_ratios(&costs(baseline)?, &costs(contender)?)
    }

    fn figure(&self, contender: &Contender, at: usize, shown: Shown) -> Option<f64> {
        quantile(
            &sorted(self.rounds(contender).ok()?.iter().map(|round| round[at])),
            shown,
        )
    }
}

impl Section {
    /// Returns an error message if the hand-written code or distlock failed, because the comparison
    /// needs both.
    pub(crate) fn failure(&self) -> Option<String> {
        let mut measured = self.cases.iter().flat_map(|case| &case.measured);
        measured.find_map(|(who, rounds)| {
            let is_other = LIBRARIES.iter().any(|library| library.name == who.name);
            let why = rounds.as_ref().err().filter(|_| !is_other)?;
            Some(format!(
                "{} fails in `{}`, so nothing is written: {why}",
                who.name,
                self.workload.name()
            ))
        })
    }

    pub(crate) fn to_markdown(&self) -> String {
        // Give each case its own table if there are more than two, because one table would be too
        // wide.
        let tables: Vec<_> = self
            .cases
            .chunks(if self.cases.len() > 2 { 1 } else { 2 })
            .map(|cases| self.table(cases))
            .collect();
        format!(
            "## {}\n\n{}\n\n{}",
            self.title,
            self.about,
            tables.join("\n")
        )
    }

    fn table(&self, cases: &[Case]) -> String {
        let figures = self.figures.iter().map(|(name, _)| (*name).to_owned());
        let columns = cases
            .iter()
            .flat_map(|case| std::iter::once(case.name.clone()).chain(figures.clone()));
        let mut lines = vec![std::iter::once(String::new()).chain(columns).collect()];
        for contender in Contender::of(self.workload) {
            let cells = cases.iter().flat_map(|case| self.cells(case, contender));
            lines.push(
                std::iter::once(contender.name.to_owned())
                    .chain(cells)
                    .collect(),
            );
        }
        table(&lines)
    }

    fn cells(&self, case: &Case, contender: &Contender) -> Vec<String> {
        let first = match (case.rounds(contender), case.speed(contender)) {
            (Err(why), _) => format!("fails: {why}"),
            (_, Some(Spread { median, .. })) if median < 0.1 => format!("**{median:.3}**"),
            // Omit a negligible spread, such as that of the baseline itself.
            (_, Some(Spread { median, low, high })) if high - low < 0.005 => {
                format!("**{median:.2}**")
            }
            (_, Some(Spread { median, low, high })) => {
                format!("**{median:.2}** ({low:.2} to {high:.2})")
            }
            _ => String::new(),
        };
        let figures = self
            .figures
            .iter()
            .enumerate()
            .map(|(at, (_, shown))| case.figure(contender, at, *shown));
        std::iter::once(first)
            .chain(figures.map(|figure| {
                figure
                    .filter(|figure| !figure.is_nan())
                    .map_or(String::new(), digits)
            }))
            .collect()
    }
}

/// Formats a number with about three significant digits. Numbers of 100 or more are rounded to an
/// integer.
fn digits(value: f64) -> String {
    let digits = if value == 0.0 || value >= 100.0 {
        0
    } else {
        1 + usize::from(value < 10.0)
    };
    format!("{value:.digits$}")
}

/// Formats a Markdown table whose first line is the header. To keep it readable in a terminal, the
/// first column is left-aligned, and the figures are right-aligned.
pub(crate) fn table(lines: &[Vec<String>]) -> String {
    let width = |column: usize| {
        lines
            .iter()
            .map(|line| line[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..lines[0].len()).map(width).collect();
    let row = |line: &Vec<String>| {
        let figures = line
            .iter()
            .zip(&widths)
            .skip(1)
            .map(|(cell, width)| format!(" {cell:>width$} |"));
        format!(
            "| {:<width$} |{}\n",
            line[0],
            figures.collect::<String>(),
            width = widths[0]
        )
    };
    let rule = widths
        .iter()
        .skip(1)
        .map(|width| "-".repeat(width + 1) + ":|")
        .collect::<String>();
    let rule = format!("|{}|{rule}\n", "-".repeat(widths[0] + 2));
    row(&lines[0]) + &rule + &lines[1..].iter().map(row).collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::{digits, table};

    #[test]
    fn a_table_has_aligned_columns_and_a_header_separator() {
        let lines =
            [["", "1 task"], ["distlock", "9.5"]].map(|line| line.map(str::to_owned).to_vec());
        assert_eq!(
            table(&lines),
            "|          | 1 task |\n|----------|-------:|\n| distlock |    9.5 |\n"
        );
    }

    #[test]
    fn larger_numbers_are_formatted_with_fewer_decimal_places() {
        assert_eq!(
            [0.0, 0.123, 12.34, 1234.5].map(digits),
            ["0", "0.12", "12.3", "1234"]
        );
    }
}
