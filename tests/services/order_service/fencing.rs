//! Tests that the database rejects writes from a holder that has lost its lock.

use distlock::FencingToken;
use order_service::error::Error;
use order_service::store::Store;
use order_service::transfer::{Transfer, save_transfer, write_balance};
use sqlx::Connection as _;

use crate::harness::{Kind, World};

#[tokio::test]
async fn the_database_rejects_a_second_transfer_with_the_same_key() {
    let world = World::new(Kind::Servers, "").await;
    let store = Store::open(&world.database()).await.unwrap();
    let mut connection = sqlx::AnyConnection::connect(&world.database())
        .await
        .unwrap();
    let [first, second] = [1, 2].map(|amount| Transfer {
        from: "a".to_owned(),
        to: "b".to_owned(),
        amount,
    });
    save_transfer(&mut connection, "key", &first).await.unwrap();
    let refused = save_transfer(&mut connection, "key", &second).await;
    assert!(matches!(refused, Err(Error::Late)), "{refused:?}");
    assert_eq!(store.transfer("key").await.unwrap(), Some(first));
}

#[tokio::test]
async fn stock_and_account_updates_with_a_stale_fencing_token_are_rejected() {
    let world = World::new(Kind::Servers, "").await;
    let store = Store::open(&world.database()).await.unwrap();
    let [late, later] = [7, 8].map(|number| FencingToken::new(number).unwrap());
    store.set_stock("socks", 10, late).await.unwrap();
    let account = store.add_account(10).await.unwrap();
    // Both lock holders read the same rows. Each read saves the holder's fencing token in the row,
    // so the row ends up with the newer token.
    assert_eq!(store.enter_stock("socks", late).await.unwrap(), 10);
    assert_eq!(store.enter_stock("socks", later).await.unwrap(), 10);
    assert_eq!(store.enter_account(&account, late).await.unwrap(), 10);
    assert_eq!(store.enter_account(&account, later).await.unwrap(), 10);

    let mut connection = sqlx::AnyConnection::connect(&world.database())
        .await
        .unwrap();
    let refused = [
        store.enter_stock("socks", late).await.map(drop),
        store.set_stock("socks", 9, late).await,
        store.write_stock("socks", 9, late).await,
        store.enter_account(&account, late).await.map(drop),
        write_balance(&mut connection, &account, 9, late).await,
    ];
    assert!(
        refused.iter().all(|step| matches!(step, Err(Error::Late))),
        "{refused:?}"
    );
    assert_eq!(
        (
            store.stock("socks").await.unwrap(),
            store.balance(&account).await.unwrap()
        ),
        (10, 10)
    );
    store.write_stock("socks", 8, later).await.unwrap();
    write_balance(&mut connection, &account, 8, later)
        .await
        .unwrap();
    assert_eq!(
        (
            store.stock("socks").await.unwrap(),
            store.balance(&account).await.unwrap()
        ),
        (8, 8)
    );
}
