//! The `doctor` subcommand, which prints the findings of `LockManager::diagnose`.

use distlock::{Finding, LockManager, Severity};
use serde_json::{Value, json};

use crate::failure::{NEGATIVE, Outcome};
use crate::output::{Output, table};

/// Prints the findings and a verdict. The exit code is [`NEGATIVE`] if a finding is an error.
pub(crate) async fn doctor(locks: &LockManager, output: Output) -> Outcome {
    let findings = locks.diagnose().await;
    let worst = findings
        .iter()
        .map(|finding| finding.severity)
        .max()
        .unwrap_or(Severity::Ok);
    let is_safe = worst < Severity::Error;

    let json =
        || json!({ "safe": is_safe, "findings": findings.iter().map(to_json).collect::<Value>() });
    let verdict = match worst {
        Severity::Ok => "No problems were found.",
        Severity::Unknown => "No problems were found, but some settings couldn't be checked.",
        Severity::Warning => "Locks work, but review the warnings above.",
        _ => "Locks either don't work or aren't safe. Fix the errors above.",
    };
    output.print(json, || {
        format!("{}\n{verdict}\n", table(findings.iter().flat_map(rows)))
    })?;

    Ok(if is_safe { 0 } else { NEGATIVE })
}

/// Returns the table row of a finding, and a second row if it has a fix.
fn rows(finding: &Finding) -> Vec<[String; 3]> {
    let server = finding
        .server
        .as_ref()
        .map_or_default(|server| format!("{server}: "));
    let mut rows = vec![[
        name(finding.severity).to_owned(),
        finding.check.to_owned(),
        server + &finding.found,
    ]];

    if let Some(fix) = &finding.fix {
        rows.push([String::new(), String::new(), format!("fix: {fix}")]);
    }
    rows
}

fn to_json(finding: &Finding) -> Value {
    json!({
        "check": finding.check,
        "severity": name(finding.severity),
        "server": finding.server,
        "found": finding.found,
        "fix": finding.fix,
    })
}

fn name(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Unknown => "unknown",
        Severity::Warning => "warning",
        _ => "error",
    }
}
