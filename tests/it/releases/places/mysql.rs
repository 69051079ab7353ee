//! The first row creates the table. The other rows have the table's columns.

use std::path::Path;

use harness::mysql;

use super::file::shift_times;
use super::{Dump, Place, Row};

pub(in crate::releases) struct Mysql(mysql::Mysql);

impl Place for Mysql {
    const DUMP: &str = "mysql.tsv";

    async fn start() -> Mysql {
        Mysql(mysql::Mysql::start("").await)
    }

    fn url(&self) -> String {
        self.0.url()
    }

    async fn dump(&self, _: &Path) -> Vec<Row> {
        let table = self.0.query("SHOW CREATE TABLE shop.distlock_records");
        let rows = self.0.query("SELECT * FROM shop.distlock_records");
        [table.await, rows.await].concat()
    }

    async fn load(&self, dump: &Dump) {
        let (age, rows) = (dump.age(), dump.rows());
        let values = rows[1..].iter().map(|row| {
            let columns: Vec<_> = row.iter().map(|it| quote(&shift_times(it, age))).collect();
            format!("({})", columns.join(", "))
        });

        let (table, values) = (rows[0][1], values.collect::<Vec<_>>().join(", "));
        let sql = format!("USE shop; {table}; INSERT INTO distlock_records VALUES {values}");
        self.0.run(&sql).await;
    }
}

fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}
