//! Checks, before a result is saved, that a replay would return the same value.
//!
//! A result can pass the check and still differ from the original when it is replayed:
//!
//! - The result has a `#[serde(skip)]` field.
//! - A `Deserialize` implementation reorders a list.
//! - An `untagged` enum nested inside the result has variants with identical fields.
//! - A `Serialize` implementation isn't deterministic, so the values can't be compared.
//! - The value passed to `postgres::save` has a different type from the function's result. We then
//!   check only that the value can be read back.
//! - An operator provides the result, so the function's type is unknown.

use std::any::type_name;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::discriminant;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::canonical::{Form, encode};
use crate::request::ResultType;

const CHANGES: &str = "it changes when it is read back from JSON; look for an untagged enum, \
                       a float that isn't finite, or a `Some` whose content is null";

impl ResultType {
    pub(super) fn of<T: Serialize + DeserializeOwned>() -> ResultType {
        ResultType {
            name: type_name::<T>,
            read_back: |json, sorts_lists| exact_form(&parse::<T>(json)?, sorts_lists),
        }
    }

    /// Checks that replaying `json` would produce `value`.
    pub(super) fn check<T: Serialize>(self, value: &T, json: &str) -> Result<(), String> {
        let replayed = (self.read_back)(json, false).map_err(|why| unreadable(&why))?;

        // Only compare values of the same type. A transaction may save a type other than the
        // function's return type, such as a `&str` for a `String`.
        if (self.name)() != type_name::<T>() || replayed == exact_form(value, false)? {
            return Ok(());
        }

        // A list may only be in another order. Sorting is slow, so we don't begin with it.
        let replayed = (self.read_back)(json, true)?;
        if replayed == exact_form(value, true)? {
            return Ok(());
        }

        // If `Serialize` includes a nonce or the current time, its output changes on every call, so
        // a mismatch proves nothing.
        let is_deterministic = (self.read_back)(json, true)? == replayed;
        if is_deterministic {
            Err(CHANGES.to_owned())
        } else {
            Ok(())
        }
    }
}

/// Checks what can be checked without the function's type: that `json` is within the parser's limits,
/// and that `value` has no float that JSON turns into null.
pub(super) fn check_without_type<T: Serialize>(value: &T, json: &str) -> Result<(), String> {
    parse::<Value>(json).map_err(|why| unreadable(&why))?;

    let encoded = catch_unwind(AssertUnwindSafe(|| encode(value, Form::Finite)))
        .map_err(|_| "its `Serialize` panicked")?;
    encoded.map_err(|error| unreadable(&error.to_string()))?;
    Ok(())
}

fn unreadable(why: &str) -> String {
    format!("it can't be read back from JSON: {why}")
}

/// Deserializes JSON, converting a panic in `Deserialize` into an error.
pub(super) fn parse<T: DeserializeOwned>(json: &str) -> Result<T, String> {
    let parsed =
        catch_unwind(|| serde_json::from_str(json)).map_err(|_| "its `Deserialize` panicked")?;
    parsed.map_err(|error| error.to_string())
}

/// Encodes a result so that it can be compared with another. Results don't have to implement
/// `PartialEq`, so the encoding captures everything that `Serialize` exposes.
fn exact_form<T: Serialize>(value: &T, sorts_lists: bool) -> Result<Vec<u8>, String> {
    let variant = if sorts_lists {
        Form::Unordered
    } else {
        Form::Exact
    };
    let form = catch_unwind(AssertUnwindSafe(|| encode(value, variant)))
        .map_err(|_| "its `Serialize` panicked")?;
    let mut form = form.map_err(|error| error.to_string())?;

    // Add the discriminant, because `Serialize` doesn't expose the variant of an untagged enum.
    // Skip this for a `Cow`, whose variant isn't part of its value.
    if !type_name::<T>()
        .split('<')
        .next()
        .is_some_and(|path| path.ends_with("::Cow"))
    {
        form.extend(
            BuildHasherDefault::<DefaultHasher>::new()
                .hash_one(discriminant(value))
                .to_ne_bytes(),
        );
    }
    Ok(form)
}
