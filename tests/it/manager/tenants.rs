//! Tests a program that has a lock manager for each tenant, and installs one more.

use distlock::{LockError, LockManager, distributed_lock, finish_on_drop, once};
use harness::process::{Child, emit};

#[once(key = "invoice:<id>", idempotent = "1h", skip(customer))]
async fn invoice(id: u64, customer: &'static str) -> Result<String, LockError> {
    Ok(format!("{customer}-{id}"))
}

#[once(key = "invoice:<id>", idempotent = "1h", skip(customer), manager = tenant)]
async fn own_invoice(
    tenant: LockManager,
    id: u64,
    customer: &'static str,
) -> Result<String, LockError> {
    Ok(format!("{customer}-{id}"))
}

/// Runs `work` under a lock of the installed lock manager.
#[distributed_lock(key = "printer", global)]
async fn print(work: impl Future<Output = Result<String, LockError>>) -> Result<String, LockError> {
    work.await
}

/// Runs as a child process, because it installs a lock manager.
pub(crate) fn bill(_arguments: &[&str]) {
    let installed = LockManager::in_memory();
    installed.install().unwrap();

    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        for customer in ["a", "b"] {
            bill_tenant(&installed, customer).await;
        }
    });
}

async fn bill_tenant(installed: &LockManager, customer: &'static str) {
    let tenant = LockManager::in_memory();
    let order = || tenant.lock("order:1");
    let invoice = move |id| invoice(id, customer);

    let finishing = finish_on_drop(async move {
        tokio::task::yield_now().await;
        invoice(1).await
    });
    let outcomes = [
        order().run(invoice(1)).await,
        order().run(print(invoice(1))).await,
        order().run(finishing).await,
        order().run(own_invoice(tenant.clone(), 1, customer)).await,
        order().run(tenant.scope(invoice(2))).await,
        order().run(installed.scope(invoice(3))).await,
        order().run(print(async { Ok("plain".into()) })).await,
        print(invoice(4)).await,
        installed.spawn_job(order().run(invoice(1))).await.unwrap(),
        tenant.spawn_job(order().run(invoice(5))).await.unwrap(),
    ];

    let describe = |outcome| match outcome {
        Ok(invoice) => invoice,
        Err(LockError::InvalidOption { option, .. }) => format!("needs-{option}"),
        Err(other) => other.to_string(),
    };
    emit(customer, outcomes.map(describe).join(" "));
}

#[tokio::test]
async fn a_result_is_shared_between_tenants_only_if_the_program_says_so() {
    let child = Child::spawn("tenants: bill", &[""]).await;

    let refused = "needs-manager needs-manager needs-manager";
    for customer in ["a", "b"] {
        assert_eq!(
            child.event(customer).await,
            format!("{refused} {customer}-1 {customer}-2 a-3 plain a-4 needs-manager {customer}-5")
        );
    }
}
