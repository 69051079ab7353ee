impl Shop {
    #[distlock::scheduled(key = "recover", every = "1h", max_hold = "30m", manager = self.locks)]
    async fn recover_payments(&self) -> Result<(), LockError> {
        for doubt in self.locks.doubts("order:").await? {
            let Some(order) = order_of(&doubt.key) else {
                tracing::warn!(doubt.key, "this key has no known form, and stays in doubt");
                continue;
            };

            // One order that fails must not keep the others in doubt.
            match self.locks.recover(&doubt, self.find_charge(order)).await {
                Ok(outcome) => tracing::info!(doubt.key, ?outcome, "looked for a payment"),
                Err(error) => tracing::warn!(doubt.key, %error, "the payment stays in doubt"),
            }
        }
        Ok(())
    }
}

/// Returns the order whose payment has this key.
fn order_of(key: &str) -> Option<OrderId> {
    // A longer key, such as `order:4:refund`, belongs to another function. If your ids may
    // contain `:`, remove this filter, and give the other functions another prefix.
    let id = key.strip_prefix("order:").filter(|id| !id.contains(':'))?;

    // A key percent-encodes some characters of an id.
    let id = percent_encoding::percent_decode_str(id);
    let order: OrderId = id.decode_utf8().ok()?.parse().ok()?;

    // With the same template as `pay`, the right id gives the same key again.
    let rebuilt = distlock::key!("order:<order>").ok()?;
    (rebuilt.as_str() == key).then_some(order)
}
