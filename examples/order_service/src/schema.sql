-- For SQLite and Postgres.
-- `fence` is the fencing token of the last holder of the row's lock.

CREATE TABLE IF NOT EXISTS orders (
    id TEXT PRIMARY KEY,
    amount BIGINT NOT NULL,
    charge TEXT
);

CREATE TABLE IF NOT EXISTS accounts (
    id TEXT PRIMARY KEY,
    balance BIGINT NOT NULL,
    fence BIGINT NOT NULL DEFAULT 0
);

CREATE TABLE IF NOT EXISTS transfers (
    key TEXT PRIMARY KEY,
    sender TEXT NOT NULL,
    receiver TEXT NOT NULL,
    amount BIGINT NOT NULL
);

CREATE TABLE IF NOT EXISTS stock (
    sku TEXT PRIMARY KEY,
    count BIGINT NOT NULL,
    fence BIGINT NOT NULL DEFAULT 0,
    -- Only `by_version` in `alternatives.rs` needs this.
    version BIGINT NOT NULL DEFAULT 0
);
