//! `TestBackend`, the deprecated predecessor of `TestStore`.

use std::time::Duration;

use super::StoreBackend;
use crate::test_util::store::TestStore;

#[doc(hidden)]
#[deprecated(note = "use `TestStore`")]
pub type TestBackend = StoreBackend<TestStore>;

#[doc(hidden)]
impl TestBackend {
    pub fn refuse(&self, attempts: u32) {
        self.store.refuse(attempts);
    }

    pub fn fail(&self, requests: u32) {
        self.store.fail(requests);
    }

    pub fn drop_replies(&self, requests: u32) {
        self.store.drop_replies(requests);
    }

    pub fn delay(&self, delay: Duration) {
        self.store.delay(delay);
    }

    pub fn lose(&self, key: &str) -> bool {
        self.store.lose(key)
    }
}
