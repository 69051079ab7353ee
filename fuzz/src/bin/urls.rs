//! The URLs of all stores. An input is a URL, then optionally a line break and a password, which
//! replaces the URL's first `*`.

#![no_main]

use std::env;

use distlock_runtime::fuzz_stores::open;
use percent_encoding::percent_decode_str;

/// Marks the parts of a password. No message has these letters by itself.
const SECRET: &str = "zq";

libfuzzer_sys::fuzz_target!(init: clear_environment(), |text: &str| distlock_fuzz::with_memory_limit(text, check));

/// Keeps a pod's service account, the `PG*` variables and the system's certificates out of the run.
fn clear_environment() {
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| {
        ["KUBERNETES_", "PG", "SSL_CERT_"]
            .iter()
            .any(|start| name.starts_with(start))
    }) {
        // SAFETY: No other thread runs yet.
        unsafe { env::remove_var(name) };
    }
    // SAFETY: No other thread runs yet.
    unsafe { env::set_var("SSL_CERT_FILE", "/dev/null") };
}

fn check(text: &str) {
    let (form, password) = text.split_once('\n').unwrap_or((text, ""));
    let url = form.replacen('*', password, 1);
    // The stores read certificates, so a URL must name no file outside of the working directory.
    if from_file_parameter(&url).is_some_and(|rest| rest.contains('/')) {
        return;
    }
    let shown = match open(&url) {
        // Such a password can spell a parameter, and then the URL is a valid one with another
        // meaning.
        Ok(_) if password.contains('=') => return,
        Ok(store) => store,
        Err(_) if from_file_parameter(password).is_some() => return,
        Err(error) => format!("{error} {error:?}"),
    };
    if has_password(form) && !plain(form).contains(SECRET) {
        assert!(
            !shown.contains(SECRET),
            "{url:?} shows its password: {shown}"
        );
    }
}

/// Whether the first `*` stands where a password belongs.
fn has_password(form: &str) -> bool {
    let Some((before, after)) = form
        .split_once("://")
        .and_then(|(_, rest)| rest.split_once('*'))
    else {
        return false;
    };
    let is_login = ["u:", ":"].contains(&before) && after.starts_with('@');
    let name = before
        .rsplit(['?', '&'])
        .next()
        .filter(|_| before.contains('?'));
    is_login || matches!(name, Some("password=" | "sentinel_password=" | "pass="))
}

/// Returns the text from the first word on that may end the name of a parameter for a file.
fn from_file_parameter(url: &str) -> Option<String> {
    let mut text = plain(url).replace("valkey", "");
    let start = ["cert", "key", "ca="]
        .iter()
        .filter_map(|word| text.find(word))
        .min()?;
    Some(text.split_off(start))
}

/// Undoes the spellings that the stores accept.
fn plain(text: &str) -> String {
    percent_decode_str(text)
        .decode_utf8_lossy()
        .to_ascii_lowercase()
        .replace(['-', '_'], "")
}
