//! Freezes and kills the service's instances and the store.

use std::sync::Arc;
use std::time::Duration;

use order_service::Failure;
use tokio::time::{Instant, sleep, sleep_until};

use crate::plan::{Fault, Group};
use crate::progress::Progress;
use crate::world::World;

/// How often we poll the payment provider. The interval is much shorter than the fastest charge.
const LOOK: Duration = Duration::from_millis(20);

/// Waits until one of `orders` is being charged, injects the fault that is planned for `group`, and
/// returns once the fault is over.
pub(crate) async fn strike(
    world: Arc<World>,
    group: Group,
    orders: Vec<String>,
    begin: Instant,
    progress: Arc<Progress>,
) -> Result<(), Failure> {
    sleep_until(begin + group.begins).await;
    while !world
        .under_way()
        .await?
        .keys()
        .any(|order| orders.contains(order))
    {
        // The provider doesn't notify us when an instance calls it, so we poll.
        sleep(LOOK).await;
    }
    sleep(group.strikes_after).await;
    progress.say(&format!(
        "{} for {:.1} s",
        group.fault.told(group.instance),
        group.lasts.as_secs_f64()
    ));
    let instance = world
        .instances
        .get(group.instance)
        .ok_or("there is no such instance")?;
    match group.fault {
        Fault::FreezeInstance => {
            let instance = instance.lock().await;
            instance.process()?.freeze();
            sleep(group.lasts).await;
            instance.process()?.thaw();
            progress.say(&format!(
                "instance {} goes on, and does not know of the pause",
                group.instance
            ));
        }
        Fault::KillInstance => {
            let mut instance = instance.lock().await;
            instance.process()?.kill();
            sleep(group.lasts).await;
            world.moved(group.instance, instance.start().await?);
            progress.say(&format!("instance {} is back", group.instance));
        }
        Fault::FreezeStore => {
            let store = world.store.lock().await;
            store.freeze();
            sleep(group.lasts).await;
            store.thaw();
            progress.say("the store goes on");
        }
        Fault::RestartStore => {
            let store = world.store.lock().await;
            store.kill();
            sleep(group.lasts).await;
            store.restart().await;
            progress.say("the store is back");
        }
    }
    Ok(())
}
