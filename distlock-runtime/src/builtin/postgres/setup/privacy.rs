//! Keeps anonymous users away from the saved results. `sql/public_grants.sql` has the rules.

use crate::builtin::postgres::queries::{fill, quoted};

/// Returns the query for the grants to revoke. `schema` is an SQL expression.
pub(super) fn public_grants(schema: &str) -> String {
    // Start on a new line, because the query begins with a comment.
    let query = concat!("\n", include_str!("../sql/public_grants.sql"));
    fill(query, "<schema>", schema)
}

/// Returns the statement that revokes those grants. It must run before the tables get their version.
pub(super) fn revoke(schema: &str) -> String {
    let grants = public_grants(&quoted(schema, '\''));
    format!(
        "DO $$ DECLARE exposed record; BEGIN FOR exposed IN{grants}LOOP
    EXECUTE format('REVOKE ALL ON %s FROM %s CASCADE', exposed.relation, exposed.role);
END LOOP; END $$"
    )
}
