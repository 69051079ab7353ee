//! Compares a database's objects with `schema.sql`, and generates SQL to repair any differences.
//!
//! Checking only a version number would miss a dropped table or a partial restore.
//!
//! The parser relies on the layout of `schema.sql`. Each statement starts with `CREATE` at the
//! beginning of a line, function bodies are enclosed in `$$`, and tables have one column or
//! constraint per indented line.

use std::time::Duration;

use crc::{CRC_32_ISO_HDLC, Crc};

use super::privacy;
use crate::builtin::Result;
use crate::builtin::postgres::connecting::limits::Limits;
use crate::builtin::postgres::pooling::pool::Pooled;
use crate::builtin::postgres::queries::rows::MaybeRow;
use crate::builtin::postgres::queries::{Query, TEXT, fill, in_schema};
use crate::store::StoreError;
use crate::types::advice::Advice;

pub(crate) const SCHEMA: &str = include_str!("../schema.sql");

/// The version of `schema.sql`, which is stored as the comment on `distlock_locks`. Raise it with
/// each change to a table or to a function's body.
pub(crate) const VERSION: u32 = 3;

/// The functions that differ in schemas 1 and 2, with the checksums of their normalized bodies.
/// Those bodies still work, but they read all holders of a shared lock for each request.
const OUTDATED: [(&str, u32); 5] = [
    ("distlock_refusal", 0xf30c_0184),
    ("distlock_acquire_or_queue", 0x4336_b853),
    ("distlock_grant", 0x8fcb_af7a),
    ("distlock_notify", 0xffd9_349d),
    ("distlock_release", 0x2e3a_3db5),
];

/// Returns the error for a table that can't be repaired automatically.
pub(crate) fn beyond_repair(problem: &str) -> StoreError {
    StoreError::permanent(format!(
        "{problem}; an automatic repair could lose data, so fix or drop the table manually, or \
         choose another schema with {}; work can run again if you drop its saved result or leave \
         it behind",
        Advice::Schema
    ))
}

/// How to repair a function whose body differs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Functions {
    /// `CREATE OR REPLACE`, which preserves the function's privileges and doesn't disturb running
    /// processes.
    Replace,
    /// `DROP` and `CREATE`, which is needed if the signature has changed.
    Recreate,
    /// Like `Replace`, but leaves a function alone if it is merely [`OUTDATED`].
    KeepOutdated,
}

/// A snapshot of distlock's objects in one schema.
pub(crate) struct Catalog<'a> {
    schema: &'a str,
    /// The rows of `catalog.sql`: the kind, name and detail of each object.
    objects: Vec<[String; 3]>,
}

impl<'a> Catalog<'a> {
    /// Reads the objects from the server's catalog.
    pub(crate) async fn read(
        connection: &Pooled,
        schema: &'a str,
        time: Duration,
    ) -> Result<Catalog<'a>> {
        let grants = privacy::public_grants("$1");
        let sql = fill(
            include_str!("../sql/catalog.sql"),
            "<public_grants>",
            &grants,
        );
        let query = Query::new(&sql, schema, &[TEXT]);
        let rows = if connection.is_in_transaction {
            connection
                .ask_in_transaction(&query, &[&schema], time)
                .await?
        } else {
            // Use a long `lock_timeout`, because another process may have locked a table to repair
            // it.
            let limits = Limits {
                lock_timeout: time,
                ..Limits::within(time)
            };
            connection.ask(&query, &[&schema], limits).await?
        };

        let mut objects = Vec::new();
        for row in rows {
            let text = |column| {
                MaybeRow(Some(&row))
                    .get(column)
                    .map(Option::unwrap_or_default)
            };
            objects.push([text("kind")?, text("name")?, text("detail")?]);
        }
        Ok(Catalog { schema, objects })
    }

    pub(crate) fn has_schema(&self) -> bool {
        self.details("schema", "").next().is_some()
    }

    /// Returns the statements that bring the schema up to date, written for the `public` schema. If
    /// a newer version of distlock has migrated the schema, the statements only create missing
    /// objects.
    pub(crate) fn repairs(&self, functions: Functions) -> Result<Vec<String>> {
        let mut repairs = self.repairs_of_objects(functions)?;

        // A new table gets the database's default privileges, so revoke after any other repair too.
        let is_exposed = self.details("public grant", "").next().is_some();
        if !repairs.is_empty() || is_exposed && self.version() <= Some(VERSION) {
            repairs.push(privacy::revoke(self.schema));
        }

        if !repairs.is_empty() && self.version() < Some(VERSION) {
            repairs.push(format!(
                "COMMENT ON TABLE public.distlock_locks IS 'distlock {VERSION}'"
            ));
        }
        Ok(repairs)
    }

    /// Returns whether every table and function is as `schema.sql` defines it.
    pub(crate) fn is_intact(&self) -> Result<bool> {
        Ok(self.repairs_of_objects(Functions::Replace)?.is_empty())
    }

    /// Returns whether the schema is intact, apart from functions that are outdated but still work.
    pub(crate) fn is_usable(&self) -> bool {
        self.repairs_of_objects(Functions::KeepOutdated)
            .is_ok_and(|repairs| repairs.is_empty())
    }

    fn version(&self) -> Option<u32> {
        self.details("table", "distlock_locks")
            .find_map(|comment| comment.strip_prefix("distlock ")?.parse().ok())
    }

    fn repairs_of_objects(&self, functions: Functions) -> Result<Vec<String>> {
        let is_newer = self.version() > Some(VERSION);

        let mut repairs = Vec::new();
        for statement in SCHEMA.split("\nCREATE ").skip(1) {
            let name = statement
                .split("public.")
                .nth(1)
                .and_then(|rest| rest.split([' ', '(']).next())
                .unwrap_or_default();

            // Only a function has a body, so `None` means a table.
            let body = statement.split("$$").nth(1);
            let create = format!("CREATE {statement}\n");

            match body {
                _ if self
                    .details(body.map_or("table", |_| "function"), name)
                    .next()
                    .is_none() =>
                {
                    repairs.push(create);
                }
                _ if is_newer => {}
                None => {
                    repairs.extend(self.missing_parts(name, statement)?);
                    repairs.extend(self.relaxed(name, statement));
                }
                Some(body) if self.has_function(name, body) => {}
                Some(_) => match functions {
                    Functions::KeepOutdated if self.is_outdated(name) => {}
                    Functions::Replace | Functions::KeepOutdated => repairs.push(create),
                    Functions::Recreate => {
                        repairs.extend([format!("DROP FUNCTION public.{name}"), create]);
                    }
                },
            }
        }
        Ok(repairs)
    }

    /// Returns whether the function exists with this body, apart from formatting.
    fn has_function(&self, name: &str, body: &str) -> bool {
        let expected = normalize(&in_schema(body, self.schema));
        self.details("function", name)
            .any(|found| normalize(found) == expected)
    }

    /// Returns whether the function has the body that [`OUTDATED`] lists.
    fn is_outdated(&self, name: &str) -> bool {
        let prefix = normalize(&in_schema("public.distlock_", self.schema));
        self.details("function", name).any(|found| {
            let body = normalize(found).replace(&prefix, "public.distlock_");
            let checksum = Crc::<u32>::new(&CRC_32_ISO_HDLC).checksum(body.as_bytes());
            OUTDATED.contains(&(name, checksum))
        })
    }

    /// Compares a table with its `CREATE TABLE` statement, and returns the statements that add any
    /// missing columns and constraints. Fails if a column has the wrong type, or can't be added in
    /// the right position.
    fn missing_parts(&self, table: &str, statement: &str) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        let mut keys = Vec::new();
        for line in statement
            .lines()
            .filter_map(|line| line.strip_prefix("    "))
            .filter(|line| !line.starts_with("--"))
        {
            let line = line.trim_end_matches(',');
            let mut words = line.split(' ');
            let (Some(column), Some(kind)) = (words.next(), words.next()) else {
                continue;
            };

            let refuse = |problem| Err(beyond_repair(&format!("`{table}.{column}` {problem}")));
            match self.details("column", &format!("{table}.{column}")).next() {
                _ if column == "PRIMARY" => keys.push(line.replace("PRIMARY KEY ", "")),
                // Don't add a `UNIQUE` constraint to an existing table. Locks work without it, and
                // building its index would block lock calls.
                _ if column == "UNIQUE" && missing.is_empty() => {}
                None => missing.push(line.to_owned()),
                Some(found) if found != kind => {
                    return refuse(format!("has type {found}, but should have type {kind}"));
                }
                // A missing column can only be added at the end of the table. That would break our
                // SQL functions, which insert by position into every table except `distlock_locks`.
                Some(_) if !missing.is_empty() && table != "distlock_locks" => {
                    return refuse(format!(
                        "is in the wrong position, because an earlier column is missing ({})",
                        missing.join(", ")
                    ));
                }
                Some(_) if line.ends_with("PRIMARY KEY") => keys.push(format!("({column})")),
                Some(_) => {}
            }
        }

        keys.retain(|columns| {
            !self
                .details("unique", table)
                .any(|index| index.contains(columns))
        });
        missing.extend(keys.iter().map(|columns| format!("PRIMARY KEY {columns}")));

        Ok(missing
            .iter()
            .map(|part| format!("ALTER TABLE public.{table} ADD {part}"))
            .collect())
    }

    /// Returns the statements that drop `NOT NULL` from columns that the user has added, since our
    /// functions don't fill them.
    fn relaxed(&self, table: &str, statement: &str) -> Vec<String> {
        self.details("required", table)
            .filter(|column| !statement.contains(&format!("\n    {column} ")))
            .map(|column| format!("ALTER TABLE public.{table} ALTER {column} DROP NOT NULL"))
            .collect()
    }

    /// Returns the detail of each object with this kind and name.
    fn details(&self, kind: &str, name: &str) -> impl Iterator<Item = &str> {
        self.objects
            .iter()
            .filter(move |[k, n, _]| k == kind && n == name)
            .map(|[.., detail]| detail.as_str())
    }
}

/// Removes the differences that migration tools and formatters introduce: comment lines,
/// whitespace, double quotes and case.
fn normalize(sql: &str) -> String {
    sql.lines()
        .filter(|line| !line.trim_start().starts_with("--"))
        .flat_map(str::chars)
        .filter(|c| !c.is_whitespace() && *c != '"')
        .map(|c| c.to_ascii_lowercase())
        .collect()
}
