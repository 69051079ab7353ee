//! Tests that the compiler's suggested fixes never overwrite a key template.

use crate::compiler::RUSTC;

const CASES: &str = r#"
#![allow(dead_code)]

use distlock::{LockError, distributed_lock};

fn take(name: String) -> usize {
    name.len()
}

fn look(name: &str) -> usize {
    name.len()
}

#[distributed_lock(key = "a:{name.into_bytes().len()}")]
async fn moves_by_a_method(name: String) -> Result<String, LockError> {
    Ok(name)
}

#[distributed_lock(key = "a:{take(name)}")]
async fn moves_into_a_call(name: String) -> Result<String, LockError> {
    Ok(name)
}

#[distributed_lock(key = "a:{look(name)}")]
async fn is_of_another_type(name: String) -> Result<String, LockError> {
    Ok(name)
}

#[distributed_lock(key = "a:{name.leng()}")]
async fn misspells_a_method(name: String) -> Result<String, LockError> {
    Ok(name)
}
"#;

#[test]
fn suggestions_never_edit_a_key_template() {
    // Compile each part separately, because a type error stops the compiler before it checks moves.
    let (moved, wrong) = CASES.split_at(CASES.find("#[distributed_lock(key = \"a:{look").unwrap());
    let header = CASES.split_at(CASES.find("#[distributed_lock").unwrap()).0;
    let edits = [
        RUSTC.library(moved).edits(),
        RUSTC.library(&format!("{header}{wrong}")).edits(),
    ]
    .concat();
    assert!(
        edits.len() >= 3,
        "the mistakes are no longer of the kind for which something is offered: {edits:?}"
    );
    for (line, edited) in edits {
        let template = line.find(" = \"").map_or_default(|start| &line[start..]);
        assert!(
            edited.ends_with(template),
            "`{line}` would become `{edited}`"
        );
    }
}
