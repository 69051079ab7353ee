//! Tests the seat recipe under load. Three instances (replicas) of the service sell 100 seats to
//! 500 buyers, while both the instances and the store crash repeatedly.
//!
//! The sale runs in rounds. In each round, five buyers compete for every unsold seat. A buyer who
//! gets a ticket abandons it, confirms it, or sends it to two replicas at the same time. After a
//! round, every used ticket is sent again. The test then advances the store's clock until the
//! remaining reservations have expired, and sends the abandoned tickets too.
//!
//! Each ticket has its own order number, which is passed to the recipe as the buyer's ID. A
//! database trigger records that number whenever the recipe tries to sell the seat, even if the
//! sale is then rejected. The recipe's `confirm` may repeat the sale while the hold lasts, so to check
//! that no ticket resumes twice, the orders with odd numbers resume the lock instead (`redeem`).

pub(crate) mod replicas;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Instant;

use futures_util::{StreamExt, stream};
use harness::eventually::soon;
use harness::folder::Folder;
use harness::postgres::Database;
use tokio::sync::Mutex;

use self::replicas::{Process, Response};
use super::{HOLD, SALES};
use crate::store::Store;

const SEATS: usize = 100;
const BUYERS: usize = 500;
const CONCURRENT_BUYERS: usize = 25;
const MAX_ROUNDS: usize = 50;

#[tokio::test]
async fn no_seat_is_sold_twice_despite_crashes_under_load_on_redis() {
    sell_out(Store::durable_redis().await).await;
}

#[tokio::test]
async fn no_seat_is_sold_twice_despite_crashes_under_load_on_postgres() {
    sell_out(Store::postgres().await).await;
}

struct Sale {
    store: Store,
    database: Database,
    replicas: Vec<Process>,
    /// Ensures that only one crash happens at a time, because a restarted replica can't connect
    /// while the store is down.
    crashing: Mutex<()>,
    /// The orders in the current round whose tickets were used. `abandoned` holds the orders whose
    /// tickets were abandoned.
    used: RefCell<Vec<Order>>,
    abandoned: RefCell<Vec<Order>>,
    /// The order numbers for which the buyer received a confirmation.
    confirmed: RefCell<BTreeSet<usize>>,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    tickets: Cell<usize>,
    double_clicks: Cell<usize>,
    abandoned: Cell<usize>,
    replica_kills: Cell<usize>,
    store_kills: Cell<usize>,
    failed_requests: Cell<usize>,
}

struct Order {
    /// A unique number, computed as `round * BUYERS + buyer`.
    number: usize,
    /// The request that confirms the order with its ticket.
    request: String,
}

async fn sell_out(store: Store) {
    let (begin, sockets) = (Instant::now(), Folder::new());
    let sale = Sale::start(store, &sockets).await;

    let mut rounds = 0;
    while sale.column("SELECT seat FROM sales").await.len() < SEATS {
        assert!(rounds < MAX_ROUNDS, "some seats can't be sold");
        sale.round(rounds).await;
        rounds += 1;
    }

    let starts = sale.column("SELECT buyer FROM starts").await;
    sale.print(rounds, starts.len(), begin);

    let repeated =
        "SELECT buyer FROM starts WHERE buyer % 2 = 1 GROUP BY buyer HAVING count(*) > 1";
    let repeated = sale.column(repeated).await;
    assert!(repeated.is_empty(), "started twice: orders {repeated:?}");

    let seats = sale
        .column("SELECT seat FROM sales ORDER BY seat::int")
        .await;
    assert_eq!(seats, (0..SEATS).collect::<Vec<_>>());

    let sold = sale.column("SELECT buyer FROM sales").await;
    let confirmed = sale.confirmed.borrow();
    assert!(confirmed.iter().all(|order| sold.contains(order)));
    assert!(sold.iter().all(|order| starts.contains(order)));
}

impl Sale {
    async fn start(store: Store, sockets: &Folder) -> Sale {
        let database = Database::create().await;
        database.run(SALES).await;
        database.run(include_str!("starts.sql")).await;

        let mut replicas = Vec::new();
        for name in ["a", "b", "c"] {
            let urls = [store.url("first"), database.url()];
            replicas.push(Process::start(urls, sockets.root().with_file_name(name)).await);
        }

        Sale {
            store,
            database,
            replicas,
            crashing: Mutex::default(),
            used: RefCell::default(),
            abandoned: RefCell::default(),
            confirmed: RefCell::default(),
            counts: Counts::default(),
        }
    }

    async fn round(&self, round: usize) {
        let sold = self.column("SELECT seat FROM sales").await;
        let owners = format!("SELECT buyer % {BUYERS} FROM sales");
        let owners = self.column(&owners).await;

        let seats = (0..SEATS).filter(|seat| !sold.contains(seat));
        let buyers = (0..BUYERS).filter(|buyer| !owners.contains(buyer));
        let visits = seats.flat_map(|seat| [seat; BUYERS / SEATS]).zip(buyers);
        let visit = |(seat, buyer)| self.visit(seat, round * BUYERS + buyer);
        let visits = stream::iter(visits).for_each_concurrent(CONCURRENT_BUYERS, visit);
        Box::pin(visits).await;

        // Send each used ticket again. If a crash of the store had made a used ticket valid again,
        // the recipe would try to sell its seat a second time here.
        for order in self.used.take() {
            self.confirm(&order, 2).await;
        }

        self.store.advance(2 * HOLD.as_secs().cast_signed());
        for order in self.abandoned.take() {
            self.confirm(&order, 0).await;
            let starts = format!("SELECT buyer FROM starts WHERE buyer = {}", order.number);
            let starts = self.column(&starts).await;
            assert!(starts.is_empty(), "an expired ticket has worked");
        }
    }

    /// Tries to hold a seat. The number of tickets issued so far determines what the buyer does
    /// next, and whether a crash is injected.
    async fn visit(&self, seat: usize, number: usize) {
        let Some(ticket) = self.send(number, &format!("hold {seat}")).await else {
            return;
        };
        let verb = ["confirm", "redeem"][number % 2];
        let request = format!("{verb} {seat} {number} {ticket}");
        let order = Order { number, request };

        let count = increment(&self.counts.tickets);
        if count.is_multiple_of(4) {
            increment(&self.counts.abandoned);
            self.abandoned.borrow_mut().push(order);
            return;
        }

        let second_click = async {
            if !count.is_multiple_of(2) {
                increment(&self.counts.double_clicks);
                self.confirm(&order, 1).await;
            }
        };
        tokio::join!(self.confirm(&order, 0), second_click, self.crash(count));
        self.used.borrow_mut().push(order);
    }

    /// Crashes a replica or the store when the ticket count reaches certain values. Every sale
    /// issues at least 100 tickets, so it reaches all of these values.
    async fn crash(&self, tickets: usize) {
        match tickets {
            15 | 43 | 71 => {
                let _alone = self.crashing.lock().await;
                let victim = increment(&self.counts.replica_kills) % self.replicas.len();
                self.replicas[victim].restart().await;
            }
            29 | 85 => {
                let _alone = self.crashing.lock().await;
                increment(&self.counts.store_kills);
                self.store.crash().await;
            }
            _ => {}
        }
    }

    /// Confirms an order by sending its ticket to a replica. `offset` selects the replica, counting
    /// from the one that issued the ticket.
    async fn confirm(&self, order: &Order, offset: usize) {
        let response = self.send(order.number + offset, &order.request).await;
        if response.is_some() {
            self.confirmed.borrow_mut().insert(order.number);
        }
    }

    /// Sends a request to one replica after another, until it succeeds or is rejected.
    async fn send(&self, first: usize, request: &str) -> Option<String> {
        let mut next = first;
        let retries = async {
            loop {
                let replica = &self.replicas[next % self.replicas.len()];
                match replica.send(request).await {
                    Response::Done(ticket) => return Some(ticket),
                    Response::Rejected => return None,
                    Response::Failed => increment(&self.counts.failed_requests),
                };
                next += 1;
            }
        };
        soon(request, retries).await
    }

    async fn column(&self, sql: &str) -> Vec<usize> {
        let values = self.database.query(sql).await.into_iter().flatten();
        values.flatten().map(|it| it.parse().unwrap()).collect()
    }

    fn print(&self, rounds: usize, starts: usize, begin: Instant) {
        let counts = &self.counts;
        println!("sold out in {rounds} rounds and {:.1?}", begin.elapsed());
        for (name, count) in [
            ("tickets", counts.tickets.get()),
            ("abandoned holds", counts.abandoned.get()),
            ("double clicks", counts.double_clicks.get()),
            ("kills of a replica", counts.replica_kills.get()),
            ("kills of the store", counts.store_kills.get()),
            ("failed requests", counts.failed_requests.get()),
            ("starts of the work", starts),
            ("confirmed orders", self.confirmed.borrow().len()),
        ] {
            println!("{count:>5} {name}");
        }
    }
}

fn increment(count: &Cell<usize>) -> usize {
    count.update(|count| count + 1);
    count.get()
}
