// Sample functions for the editor tests, which check that rust-analyzer shows the same hover text
// with and without our attributes.

#[distributed_lock(key = "order:<order.number>", wait = CONSTANT_WAIT, retry = 3, allow(retry_overrides_wait), on_lost = finish,)]
async fn locked(order: Order, mut fee: u64) -> Result<u64, PayError> {
    fee += order.cents;
    Ok(fee)
}

#[once(key = id, recover = find_charge(id), settle = "20s", definite = PayError::Declined, idempotent = "24h")]
async fn paid(id: u64, cents: u64) -> Result<u64, PayError> {
    Ok(id + cents)
}

#[scheduled(key = "report", every = "1h", attempts = 3, crate = ::distlock)]
async fn report(order: Order) -> Result<(), LockError> {
    drop(order);
    Ok(())
}

#[distributed_lock(keys = ["from:<from>", to], blocking, or_else = |error| error.is_busy())]
fn blocking((from, to): (u64, u64)) -> bool {
    from == to
}

#[distributed_lock(key = "order:<id>")]
#[once(key = "payment:<id>", idempotent = "24h")]
fn stacked(id: u64) -> Pin<Box<dyn Future<Output = Result<u64, PayError>> + Send>> {
    Box::pin(async move { Ok(id) })
}

impl Shop {
    #[once(key = "order:<id>", manager = self.locks, skip(self, order), idempotent = "24h")]
    async fn borrowing(&self, id: &str, order: &Order) -> Result<u64, PayError> {
        let _ = (&self.locks, id);
        Ok(order.cents)
    }

    #[scheduled(key = "cleanup", every = "1h", manager = self.locks)]
    async fn cleanup(self: Arc<Self>) {
        let _ = &self.locks;
    }
}

#[async_trait::async_trait]
impl Refunds for Shop {
    #[distributed_lock(key = number)]
    async fn refund(&self, Order { number, cents }: Order) -> Result<u64, PayError> {
        Ok(number + cents)
    }
}
