//! Generates the manifests for the oldest-dependencies workspace from the output of
//! `cargo metadata`. JSON strings and arrays are valid TOML, so they are copied unchanged.

use serde_json::{Value, json};

use super::{LIBRARIES, is_library};

/// The feature that enables the CLI's tests. We leave it out, because a user's lock file doesn't
/// affect how the CLI is built.
const COMMAND_FEATURE: &str = "all-stores";

pub(super) fn of_workspace(members: &[&str]) -> String {
    format!(
        "[workspace]\nresolver = \"3\"\nmembers = {}\n",
        json!(members)
    )
}

pub(super) fn of_package(package: &Value) -> Result<String, String> {
    let mut lines = vec!["[package]".to_owned()];
    for key in ["name", "version", "edition"] {
        lines.push(format!("{key} = {}", package[key]));
    }

    lines.push("[lints.rust]\nunexpected_cfgs = \"allow\"".to_owned());
    lines.extend(list(package, "targets").iter().map(target));

    lines.push("[features]".to_owned());
    for (name, enabled) in package["features"].as_object().into_iter().flatten() {
        if name != COMMAND_FEATURE {
            lines.push(format!("{name} = {enabled}"));
        }
    }

    let is_library = is_library(package);
    for dependency in list(package, "dependencies") {
        if !is_library || dependency["kind"] != "dev" {
            lines.push(requirement(dependency, is_library)?);
        }
    }
    Ok(lines.join("\n"))
}

fn target(target: &Value) -> String {
    let table = match target.pointer("/kind/0").and_then(Value::as_str) {
        Some("bin") => "[[bin]]",
        Some("test") => "[[test]]\nharness = false",
        Some("proc-macro") => "[lib]\nproc-macro = true",
        _ => "[lib]",
    };
    let (name, path) = (&target["name"], &target["src_path"]);
    format!("{table}\nname = {name}\npath = {path}")
}

/// Returns the TOML table for a dependency. If `is_exact` is set, it pins the minimum version.
fn requirement(dependency: &Value, is_exact: bool) -> Result<String, String> {
    let name = text(dependency, "name");
    let source = if LIBRARIES.contains(&name) {
        format!("path = \"../{name}\"")
    } else if dependency["path"].is_string() {
        format!("path = {}", dependency["path"])
    } else if is_exact {
        format!("version = \"={}\"", minimum(text(dependency, "req"))?)
    } else {
        format!("version = {}", dependency["req"])
    };

    let key = dependency["rename"].as_str().unwrap_or(name);
    let lines = [
        format!("[dependencies.{key}]"),
        format!("package = \"{name}\""),
        source,
        format!("optional = {}", dependency["optional"]),
        format!("default-features = {}", dependency["uses_default_features"]),
        format!("features = {}", dependency["features"]),
    ];
    Ok(lines.join("\n"))
}

/// Returns the oldest version that a requirement allows, such as `1.49.0` for `^1.49`.
pub(super) fn minimum(requirement: &str) -> Result<String, String> {
    let lower_bound = requirement.split(',').next().unwrap_or(requirement);
    let version = lower_bound
        .strip_prefix('^')
        .or_else(|| lower_bound.strip_prefix(">="))
        .ok_or_else(|| format!("`{requirement}` is no range with a minimum"))?;

    let numbers: Vec<_> = version.split('.').chain(["0", "0"]).take(3).collect();
    Ok(numbers.join("."))
}

pub(super) fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

pub(super) fn list<'a>(object: &'a Value, key: &str) -> &'a [Value] {
    object[key].as_array().map_or(&[], Vec::as_slice)
}

#[test]
fn a_minimum_version_is_padded_to_three_components() {
    assert_eq!(minimum("^1").as_deref(), Ok("1.0.0"));
    assert_eq!(minimum("^0.7.15").as_deref(), Ok("0.7.15"));
    assert_eq!(minimum(">=0.14, <0.16").as_deref(), Ok("0.14.0"));
}

#[test]
fn exact_and_wildcard_version_requirements_are_rejected() {
    assert!(minimum("=1.8.0").is_err());
    assert!(minimum("*").is_err());
}
