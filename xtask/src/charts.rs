//! Draws the benchmark charts from the tables on the benchmarks page, so that each number is
//! written in only one place.

mod svg;

use self::svg::{BLUE, Chart, GRAY, ORANGE};
use crate::files::{read, write};

const PAGE: &str = "docs/benchmarks.md";

/// The x coordinate of the baseline in the speed chart. A bar of length `DOUBLING` means twice or
/// half the baseline's speed.
const BASELINE_X: f64 = 265.0;
const DOUBLING: f64 = 70.0;

/// The x coordinate of the left edge of the bars in the contention and build cost charts. The bars
/// are at most `LONGEST_BAR` long.
const ZERO_X: f64 = 190.0;
const LONGEST_BAR: f64 = 190.0;

pub(crate) fn draw() -> Result<(), String> {
    for (path, svg) in charts()? {
        write(path, svg)?;
        println!("Drew {path} from {PAGE}");
    }
    Ok(())
}

fn charts() -> Result<[(&'static str, String); 3], String> {
    let page = read(PAGE)?;
    Ok([
        ("docs/pictures/contention.svg", contention(&page)?),
        ("docs/pictures/speed.svg", speed(&page)?),
        ("docs/pictures/weight.svg", weight(&page)?),
    ])
}

/// Draws the contention chart, with one group of bars for each workload and the same scale for all
/// groups.
fn contention(page: &str) -> Result<String, String> {
    let (_, rows) = table::<5>(page, "## Contention")?;
    let mut chart = Chart::new("Calls per second on one hot key");
    chart.note("Longer is better. A round trip to the store takes 1 ms, and each call holds its locks for 1 ms.");

    let mut largest = 0.0;
    for [_, _, calls, ..] in &rows {
        largest = number(calls)?.max(largest);
    }

    let mut group = None;
    for [workload, lock, calls, ..] in &rows {
        if group.replace(workload) != Some(workload) {
            chart.heading(workload);
        }
        let length = number(calls)? / largest * LONGEST_BAR;
        chart.bar(lock, calls, ZERO_X, length, color_of(lock));
    }
    Ok(chart.finish())
}

/// Draws the speed chart. The scale is logarithmic, so a slowdown and a speedup by the same factor
/// have bars of equal length.
fn speed(page: &str) -> Result<String, String> {
    let (header, rows) = table(page, "## Each store")?;
    let [_, _, _, few_tasks, many_tasks] = &header;
    let loads = [few_tasks.trim_start_matches("Speed, "), many_tasks];

    let mut chart = Chart::new("Throughput as a multiple of each baseline");
    chart.note("The scale is logarithmic, and the baseline is at 1.");
    chart.axis(BASELINE_X, "← distlock is slower", "distlock is faster →");

    for [store, baseline, _, few, many] in &rows {
        chart.heading(store);
        chart.note(&format!("Baseline: {baseline}"));

        for (load, cell) in loads.into_iter().zip([few, many]) {
            // A cell such as "0.70 (16 tasks)" specifies its own load, which overrides the load in
            // the column header.
            let (figure, load) = cell.split_once(" (").unwrap_or((cell, load));
            let length = number(figure)?.log2() * DOUBLING;
            let color = if length < 0.0 { ORANGE } else { BLUE };
            chart.bar(
                load.trim_end_matches(')'),
                figure,
                BASELINE_X,
                length,
                color,
            );
        }
    }
    Ok(chart.finish())
}

/// Draws the chart of build costs. Each column of the table has its own scale.
fn weight(page: &str) -> Result<String, String> {
    let (header, rows) = table::<5>(page, "## Build time and binary size")?;
    let mut chart = Chart::new("What a lock adds to a service's build");
    chart.note("Shorter is better. Each group has its own scale.");
    chart.note("A compile time is a multiple of Tokio's.");

    for (column, heading) in header.iter().enumerate().skip(1) {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let mut largest = 0.0;
        for cell in cells.clone() {
            largest = number(cell)?.max(largest);
        }

        chart.heading(heading);
        for ([lock, ..], cell) in rows.iter().zip(cells) {
            let length = number(cell)? / largest * LONGEST_BAR;
            chart.bar(lock, cell, ZERO_X, length, color_of(lock));
        }
    }
    Ok(chart.finish())
}

fn color_of(lock: &str) -> &'static str {
    if lock.starts_with("distlock") {
        BLUE
    } else {
        GRAY
    }
}

/// Returns the header and the rows of the first table under a heading, as plain text.
fn table<const N: usize>(
    page: &str,
    heading: &str,
) -> Result<([String; N], Vec<[String; N]>), String> {
    let missing = || format!("{PAGE} needs a table of {N} columns under `{heading}`");
    let mut rows = page
        .lines()
        .skip_while(|line| *line != heading)
        .skip(1)
        .take_while(|line| !line.starts_with('#'))
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'))
        .map(|line| {
            let cells: Vec<_> = line.trim_matches('|').split('|').map(plain).collect();
            cells.try_into().map_err(|_| missing())
        });

    // Read the header, and skip the line of dashes that follows it.
    let header = rows.next().ok_or_else(missing)??;
    Ok((header, rows.skip(1).collect::<Result<_, _>>()?))
}

/// Converts a cell to plain text. Removes backticks, and replaces a trailing link with its text.
fn plain(cell: &str) -> String {
    let text = cell.split_once("](").map_or(cell, |(text, _)| text);
    text.trim().replace(['[', '`'], "")
}

/// Parses the number at the start of a cell.
fn number(cell: &str) -> Result<f64, String> {
    let word = cell.split(' ').next().unwrap_or_default();
    word.replace(',', "")
        .parse()
        .map_err(|_| format!("{PAGE}: the cell `{cell}` must begin with a number"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn committed_charts_match_their_tables() -> Result<(), String> {
        for (path, svg) in charts()? {
            assert!(
                read(path)? == svg,
                "{path} is stale; run `cargo xtask compare --only charts`"
            );
        }
        Ok(())
    }

    #[test]
    fn a_missing_table_or_column_is_an_error() {
        let page = "## A\n\n| a | b |\n|---|---|\n| 1 | 2 |\n";
        assert!(table::<2>(page, "## A").is_ok());
        assert!(table::<3>(page, "## A").is_err());
        assert!(table::<2>(page, "## B").is_err());
    }
}
