//! The first row names the file with the schema. The other rows have a table and a row as JSON.

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::postgres::Database;
use harness::tied::finish;

use super::{Dump, Place, Row};
use crate::releases::FIXTURES;

const TABLES: [&str; 3] = ["distlock_locks", "distlock_callers", "distlock_results"];

const SCHEMA: &str = "postgres-schema.sql";

pub(in crate::releases) struct Postgres(Database);

impl Place for Postgres {
    const DUMP: &str = "postgres.tsv";
    const HAS_MIGRATIONS: bool = true;

    async fn start() -> Postgres {
        Postgres(Database::create().await)
    }

    fn url(&self) -> String {
        self.0.url()
    }

    async fn dump(&self, folder: &Path) -> Vec<Row> {
        let schema = save_schema(&self.schema().await, folder);
        let mut rows = vec![vec!["schema".to_owned(), schema]];

        for table in TABLES {
            let sql = format!("SELECT '{table}', row_to_json(t) FROM {table} t ORDER BY key");
            let found = self.0.query(&sql).await.into_iter();
            rows.extend(found.map(|row| row.into_iter().flatten().collect()));
        }
        rows
    }

    async fn load(&self, dump: &Dump) {
        let (age, rows) = (dump.age(), dump.rows());
        let schema = fs::read_to_string(Path::new(FIXTURES).join(rows[0][1])).unwrap();

        let inserts = rows[1..].iter().map(|row| {
            let (table, json) = (row[0], row[1]);
            format!(
                "INSERT INTO public.{table} \
                 SELECT * FROM json_populate_record(null::public.{table}, $json${json}$json$);"
            )
        });
        let shifts = TABLES.map(|table| {
            format!("UPDATE public.{table} SET expires = expires + {age} * interval '1 ms';")
        });
        let statements = [schema].into_iter().chain(inserts).chain(shifts);
        self.0.run(&statements.collect::<String>()).await;
    }
}

impl Postgres {
    /// Returns the output of `pg_dump`, without its comments, psql's commands and empty lines.
    async fn schema(&self) -> String {
        let mut pg_dump = Command::new("pg_dump");
        pg_dump.args(["--no-owner", "--schema-only", &self.url()]);

        let output = finish(pg_dump).await;
        let is_noise = |line: &str| line.starts_with("--") || line.starts_with(['\\', '\n']);
        let lines = output.split_inclusive('\n');
        lines.filter(|line| !is_noise(line)).collect()
    }
}

/// Saves a schema in `folder`, unless another release has the same schema. Returns its path,
/// relative to the folder of all releases.
fn save_schema(schema: &str, folder: &Path) -> String {
    let releases = fs::read_dir(FIXTURES).unwrap();
    let mut known = releases.map(|release| release.unwrap().path().join(SCHEMA));
    let same = known.find(|file| fs::read_to_string(file).is_ok_and(|text| text == schema));

    let file = same.unwrap_or_else(|| {
        fs::write(folder.join(SCHEMA), schema).unwrap();
        folder.join(SCHEMA)
    });
    let file = file.canonicalize().unwrap();
    let fixtures = Path::new(FIXTURES).canonicalize().unwrap();
    let relative = file.strip_prefix(fixtures).unwrap_or(&file);
    relative.display().to_string()
}
