use std::sync::Arc;

use super::{Backend, BackendStore};
use crate::store::Store;

/// What `conformance::check` takes. The compiler infers `Trait`, which keeps the two implementations from overlapping.
#[diagnostic::on_unimplemented(message = "`{Self}` isn't an `Arc` of a type that implements `Store`")]
pub trait IntoStore<Trait: ?Sized> {
    /// Returns the store to check.
    fn into_store(self) -> Arc<dyn Store>;
}

impl<S: Store + ?Sized> IntoStore<dyn Store> for Arc<S> {
    fn into_store(self) -> Arc<dyn Store> {
        Arc::new(self)
    }
}

impl<B: Backend + ?Sized> IntoStore<dyn Backend> for Arc<B> {
    fn into_store(self) -> Arc<dyn Store> {
        self.__store().unwrap_or_else(|| {
            let mut store = BackendStore::new(self.clone());
            // A backend can't say whether it has fencing tokens. Only one that reuses values must have them.
            store.fences = self.reuses_values();
            Arc::new(store)
        })
    }
}
