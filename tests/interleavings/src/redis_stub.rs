//! Stubs for the `redis` crate, whose dependencies would double this crate's build time.
#![allow(dead_code, reason = "the model's server replies only with integers")]

use std::io;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Nil,
    Okay,
    Int(i64),
    Array(Vec<Value>),
    Push { data: Vec<Value> },
    ServerError(String),
}

#[derive(Debug)]
pub(crate) struct RedisError(io::Error);

impl From<io::Error> for RedisError {
    fn from(error: io::Error) -> RedisError {
        RedisError(error)
    }
}

pub(crate) fn parse_redis_value(_: &[u8]) -> Result<Value, RedisError> {
    Err(RedisError(io::ErrorKind::InvalidData.into()))
}

pub(crate) struct Cmd(Vec<u8>);

impl Cmd {
    pub(crate) fn new() -> Cmd {
        Cmd(Vec::new())
    }

    pub(crate) fn arg(&mut self, argument: &[u8]) {
        self.0.extend_from_slice(argument);
    }
}
