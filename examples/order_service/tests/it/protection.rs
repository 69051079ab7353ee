//! What each kind of protection stops. Without any, customers are charged twice.

use distlock::FencingToken;
use order_service::error::Error;
use order_service::store::Store;
use order_service::transfer::{Transfer, save_transfer, write_balance};
use sqlx::Connection as _;

use crate::equal_payments::join_all;
use crate::harness::{Customer, Gate, Kind, Reply, World};

const PROVIDER: &str = "--delay 500ms --failure-rate 0";

#[tokio::test]
async fn the_lock_alone_lets_one_charge_through_while_nothing_breaks() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let flags = "--protection lock";
    let (one, other) = tokio::join!(world.serve(flags), world.serve(flags));
    let (order, _) = tap(&[&one, &other], &different(30)).await;
    assert_eq!(world.charges(&order).await, 1);
}

#[tokio::test]
async fn an_idempotent_call_alone_charges_once_while_nothing_breaks() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let flags = "--protection idempotent";
    let (one, other) = tokio::join!(world.serve(flags), world.serve(flags));
    let (order, replies) = tap(&[&one, &other], &different(30)).await;
    assert!(replies.iter().all(|reply| reply.status == 200 && reply.body == replies[0].body), "{replies:?}");
    assert_eq!(world.charges(&order).await, 1);
}

#[tokio::test]
async fn an_idempotency_key_for_each_device_alone_lets_equal_payments_charge_once() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let flags = "--protection device-key";
    let (one, other) = tokio::join!(world.serve(flags), world.serve(flags));
    let (order, replies) = tap(&[&one, &other], &vec!["equal".to_owned(); 30]).await;
    assert!(replies.iter().all(|reply| reply.status == 200), "{replies:?}");
    assert_eq!(world.charges(&order).await, 1);
}

#[tokio::test]
async fn the_successor_of_a_late_holder_finds_its_charge() {
    let ([late, later, repeated], charges) = two_who_both_believe_they_have_the_lock("").await;
    assert_eq!((late.status, late.body["kind"].as_str()), (503, Some("lost")), "{late:?}");
    assert_eq!((later.status, charges), (200, 1), "{later:?}");
    assert_eq!(repeated.body, later.body, "a repeat doesn't get the receipt of the last holder");
}

/// What the test above would see without `recover`.
#[tokio::test]
async fn with_the_lock_alone_the_successor_of_a_late_holder_charges_again() {
    let (_, charges) = two_who_both_believe_they_have_the_lock("--protection lock").await;
    assert_eq!(charges, 2);
}

/// Stops one payment right before it is saved as paid. Then Redis forgets its lock, another
/// payment gets as far, and both go on. In the end, somebody pays again. The ttl is so long that no renewal notices.
async fn two_who_both_believe_they_have_the_lock(flags: &str) -> ([Reply; 3], usize) {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let flags = format!("{flags} --ttl 10m");
    let (one, other) = tokio::join!(world.serve(&flags), world.serve(&flags));
    let order = one.order(1_200).await;
    let gate = Gate::close(&world.database()).await;
    let late = async {
        let reply = one.pay(&order).await;
        assert!(reply.retry_after.is_none(), "it didn't get as far as the test wants: {reply:?}");
        reply
    };
    let later = async {
        gate.is_waited_at_by(1).await;
        assert!(world.redis().del(&format!("lock:{{order:{order}}}")).await, "there was no lock to delete");
        let open = async {
            gate.is_waited_at_by(2).await;
            gate.open().await;
        };
        tokio::join!(other.pay(&order), open).0
    };
    let (late, later) = tokio::join!(late, later);
    world.is_idle().await;
    let repeated = one.pay(&order).await;
    ([late, later, repeated], world.charges(&order).await)
}

#[tokio::test]
async fn settling_payments_too_early_is_warned_of_at_the_start() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let settles_after = async |flags: &str| world.serve(flags).await.service.log();
    let warning = "payments are settled too early";
    let early = settles_after("--provider-timeout 1s --settle-after 1999ms").await;
    assert!(early.contains(warning), "{early}");
    let in_time = settles_after("--provider-timeout 1s --settle-after 2s").await;
    assert!(!in_time.contains(warning), "{in_time}");
}

#[tokio::test]
async fn locks_in_memory_are_warned_of_at_the_start() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let log = world.serve("").await.service.log();
    assert!(log.contains("exclude nobody in another process"), "{log}");
}

#[tokio::test]
async fn the_database_refuses_a_second_transfer_with_the_same_key_on_sqlite() {
    the_database_refuses_a_second_transfer_with_the_same_key(Kind::Local).await;
}

#[tokio::test]
async fn the_database_refuses_a_second_transfer_with_the_same_key_on_postgres() {
    the_database_refuses_a_second_transfer_with_the_same_key(Kind::Servers).await;
}

async fn the_database_refuses_a_second_transfer_with_the_same_key(kind: Kind) {
    let world = World::new(kind, PROVIDER).await;
    let store = Store::open(&world.database()).await.unwrap();
    let mut connection = sqlx::AnyConnection::connect(&world.database()).await.unwrap();
    let [first, second] = [1, 2].map(|amount| Transfer { from: "a".to_owned(), to: "b".to_owned(), amount });
    save_transfer(&mut connection, "key", &first).await.unwrap();
    let refused = save_transfer(&mut connection, "key", &second).await;
    assert!(matches!(refused, Err(Error::Late)), "{refused:?}");
    assert_eq!(store.transfer("key").await.unwrap(), Some(first));
}

#[tokio::test]
async fn stock_and_accounts_refuse_who_is_late_on_sqlite() {
    stock_and_accounts_refuse_who_is_late(Kind::Local).await;
}

#[tokio::test]
async fn stock_and_accounts_refuse_who_is_late_on_postgres() {
    stock_and_accounts_refuse_who_is_late(Kind::Servers).await;
}

async fn stock_and_accounts_refuse_who_is_late(kind: Kind) {
    let world = World::new(kind, PROVIDER).await;
    let store = Store::open(&world.database()).await.unwrap();
    let [late, later] = [7, 8].map(|number| FencingToken::new(number).unwrap());
    store.set_stock("socks", 10, late).await.unwrap();
    let account = store.add_account(10).await.unwrap();
    // Both have read; the later one has then raised the fence.
    assert_eq!(store.enter_stock("socks", late).await.unwrap(), 10);
    assert_eq!(store.enter_stock("socks", later).await.unwrap(), 10);
    assert_eq!(store.enter_account(&account, late).await.unwrap(), 10);
    assert_eq!(store.enter_account(&account, later).await.unwrap(), 10);

    let mut connection = sqlx::AnyConnection::connect(&world.database()).await.unwrap();
    let refused = [
        store.enter_stock("socks", late).await.map(drop),
        store.set_stock("socks", 9, late).await,
        store.write_stock("socks", 9, late).await,
        store.enter_account(&account, late).await.map(drop),
        write_balance(&mut connection, &account, 9, late).await,
    ];
    assert!(refused.iter().all(|step| matches!(step, Err(Error::Late))), "{refused:?}");
    assert_eq!((store.stock("socks").await.unwrap(), store.balance(&account).await.unwrap()), (10, 10));
    store.write_stock("socks", 8, later).await.unwrap();
    write_balance(&mut connection, &account, 8, later).await.unwrap();
    assert_eq!((store.stock("socks").await.unwrap(), store.balance(&account).await.unwrap()), (8, 8));
}

/// This also shows that the tests above can fail.
#[tokio::test]
async fn without_any_of_them_the_customer_is_charged_more_than_once() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let flags = "--protection none";
    let (one, other) = tokio::join!(world.serve(flags), world.serve(flags));
    // Whether two requests meet is a matter of luck; in this many rounds it would take a lot of it to miss.
    for _ in 0..30 {
        let (order, _) = tap(&[&one, &other], &vec!["equal".to_owned(); 10]).await;
        world.is_idle().await;
        if world.charges(&order).await > 1 {
            return;
        }
    }
    panic!("thirty times in a row, ten requests at once charged once, though nothing hinders them");
}

fn different(count: usize) -> Vec<String> {
    (0..count).map(|tap| format!("tap-{tap}")).collect()
}

/// Pays a new order on all devices at once, by turns on the instances.
async fn tap(instances: &[&Customer], devices: &[String]) -> (String, Vec<Reply>) {
    let order = instances[0].order(1_200).await;
    let customers = devices.iter().enumerate().map(|(at, device)| (instances[at % instances.len()], device));
    let taps = customers.map(|(customer, device)| customer.pay_at_last_from(device, &order));
    let replies = join_all(taps).await;
    (order, replies)
}
