//! The text format of a store's dump.
//!
//! Each line has tab-separated columns, in which `␉` is a tab and `␊` is a line break. The
//! first line gives the time of the dump in milliseconds. The second line lists the parts of the
//! shop that were written. The other lines are the store's rows.

use std::fmt;
use std::time::UNIX_EPOCH;

pub(super) type Row = Vec<String>;

pub(super) struct Dump {
    time: i64,
    pub(super) parts: String,
    rows: Vec<Row>,
}

impl Dump {
    pub(super) fn new(parts: String, rows: Vec<Row>) -> Dump {
        let time = now();
        Dump { time, parts, rows }
    }

    pub(super) fn parse(text: &str) -> Dump {
        let decode = |column: &str| column.replace('␉', "\t").replace('␊', "\n");
        let lines = text.lines();
        let mut rows = lines.map(|line| line.split('\t').map(decode).collect::<Row>());

        Dump {
            time: rows.next().unwrap()[1].parse().unwrap(),
            parts: rows.next().unwrap().remove(1),
            rows: rows.collect(),
        }
    }

    pub(super) fn rows(&self) -> Vec<Vec<&str>> {
        let rows = self.rows.iter();
        rows.map(|row| row.iter().map(String::as_str).collect())
            .collect()
    }

    /// Returns the number of milliseconds to add to each expiry time, so that everything has as
    /// long to live as it had when the dump was made.
    pub(super) fn age(&self) -> i64 {
        now() - self.time
    }
}

impl fmt::Display for Dump {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let encode = |column: &String| column.replace('\t', "␉").replace('\n', "␊");
        writeln!(formatter, "time\t{}\nparts\t{}", self.time, self.parts)?;
        for row in &self.rows {
            let columns: Vec<_> = row.iter().map(encode).collect();
            writeln!(formatter, "{}", columns.join("\t"))?;
        }
        Ok(())
    }
}

fn now() -> i64 {
    let now = UNIX_EPOCH.elapsed().unwrap();
    now.as_millis().try_into().unwrap()
}
