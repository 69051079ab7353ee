-- For SQLite and Postgres.

CREATE TABLE IF NOT EXISTS orders (
    id TEXT PRIMARY KEY,
    amount BIGINT NOT NULL,
    charge TEXT
);
