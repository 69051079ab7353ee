// Sample functions for the coverage tests, called by `coverage_main.rs`. Each has a branch that
// runs only if `large` is true.

use std::hint::black_box;
use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;
use distlock::{LockError, distributed_lock, once, scheduled};

use crate::{RAN, find_charge};

pub type Paid = Result<u64, LockError>;

pub struct Shop;

#[distributed_lock(key = "locked:<id>")]
pub async fn locked(id: u64, large: bool) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[once(key = "paid_once:<id>", idempotent = "24h")]
pub async fn paid_once(id: u64, large: bool) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[distributed_lock(key = "awaiting:<id>", wait = crate::WAIT, on_drop = finish, lease = _lease)]
pub async fn awaiting(id: u64, large: bool) -> Paid {
    let found = find_charge(id).await.unwrap_or_default();
    let cents = match large {
        true => found.unwrap_or(1),
        false => 0,
    };
    tokio::task::yield_now().await;
    Ok(cents)
}

#[distributed_lock(key = "one_expression:<id>")]
pub async fn one_expression(id: u64, large: bool) -> Paid {
    Ok(id + u64::from(large))
}

#[distributed_lock(key = "with_pattern:<id>")]
pub async fn with_pattern((id, large): (u64, bool)) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[distributed_lock(key = "blocking:<id>", blocking)]
pub fn blocking(id: u64, large: bool) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[once(key = "blocking_once:<id>", blocking, idempotent = "24h")]
pub fn blocking_once(id: u64, large: bool) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[distributed_lock(key = "opaque:<id>")]
pub fn opaque(id: u64, large: bool) -> impl Future<Output = Paid> {
    let id = if large { id + 1 } else { id };
    async move {
        if large {
            return Ok(id + 1);
        }
        Ok(id)
    }
}

#[once(key = "boxed:<id>", idempotent = "24h")]
pub fn boxed(id: u64, large: bool) -> Pin<Box<dyn Future<Output = Paid> + Send>> {
    let id = if large { id + 1 } else { id };
    Box::pin(async move {
        if large {
            return Ok(id + 1);
        }
        Ok(id)
    })
}

#[distributed_lock(key = "tracked:<id>")]
#[track_caller]
pub fn tracked(id: u64, large: bool) -> impl Future<Output = Paid> {
    let id = if large { id + 1 } else { id };
    async move {
        if large {
            return Ok(id + 1);
        }
        Ok(id)
    }
}

#[distributed_lock(key = "outer:<id>")]
#[once(key = "stacked:<id>", idempotent = "24h")]
pub async fn stacked(id: u64, large: bool) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[distributed_lock(key = "outer:<id>", blocking)]
#[distributed_lock(key = "stacked_blocking:<id>", blocking)]
pub fn stacked_blocking(id: u64, large: bool) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[distributed_lock(key = "with_or_else:<id>", or_else = Err)]
pub async fn with_or_else(id: u64, large: bool) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[once(key = "with_recover:<id>", recover = find_charge(id), settle = "1s", definite = LockError::Busy { .. }, idempotent = "24h")]
pub async fn with_recover(id: u64, large: bool) -> Paid {
    if large {
        return Ok(id + 1);
    }
    Ok(id)
}

#[scheduled(key = "job:<id>", every = "1s", attempts = 2)]
pub async fn job(id: u64, large: bool) {
    RAN.notify_one();
    if large {
        black_box(id);
    }
}

impl Shop {
    #[distributed_lock(key = "method:<id>")]
    pub async fn method(&self, id: u64, large: bool) -> Paid {
        if large {
            return Ok(id + 1);
        }
        Ok(id)
    }

    #[once(key = "borrowing:<id>", idempotent = "24h", skip(self))]
    pub async fn borrowing(&self, id: u64, large: &bool) -> Paid {
        if *large {
            return Ok(id + 1);
        }
        Ok(id)
    }

    #[scheduled(key = "method_job:<id>", every = "1s")]
    pub async fn method_job(self: Arc<Self>, id: u64, large: bool) {
        RAN.notify_one();
        if large {
            black_box(id);
        }
    }
}

pub trait Native {
    async fn native(&self, id: u64, large: bool) -> Paid;
}

impl Native for Shop {
    #[distributed_lock(key = "native:<id>")]
    async fn native(&self, id: u64, large: bool) -> Paid {
        if large {
            return Ok(id + 1);
        }
        Ok(id)
    }
}

#[async_trait]
pub trait Boxing {
    async fn boxing(&self, id: u64, large: bool) -> Paid;
}

#[async_trait]
impl Boxing for Shop {
    #[distributed_lock(key = "boxing:<id>")]
    async fn boxing(&self, id: u64, large: bool) -> Paid {
        if large {
            return Ok(id + 1);
        }
        Ok(id)
    }
}

macro_rules! with_own_body {
    ($name:ident) => {
        #[distributed_lock(key = "own:<id>")]
        pub async fn $name(id: u64, large: bool) -> Paid {
            if large {
                return Ok(id + 1);
            }
            Ok(id)
        }
    };
}

with_own_body!(from_macro);

macro_rules! with_given_body {
    ($id:ident, $large:ident, $body:block) => {
        #[distributed_lock(key = $id)]
        pub async fn through_macro($id: u64, $large: bool) -> Paid $body
    };
}

with_given_body!(id, large, {
    if large {
        return Ok(id + 2);
    }
    Ok(id)
});
