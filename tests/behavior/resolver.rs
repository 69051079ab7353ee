//! A stand-in for DNS. This program defines `getaddrinfo` itself, so the standard library calls
//! that one. It answers for the names below `locks.test`, and passes all others on to the system.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::net::Ipv4Addr;
use std::sync::Mutex;

use libc::addrinfo;

static NAMES: Mutex<BTreeMap<String, Answers>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Answers {
    addresses: Vec<Ipv4Addr>,
    lookups: usize,
}

/// A host name whose answers a test controls.
pub(crate) struct Name(pub(crate) String);

impl Name {
    pub(crate) fn new(address: Ipv4Addr) -> Name {
        let name = Name(format!("{}.locks.test", uuid::Uuid::new_v4().simple()));
        name.answer(&[address]);
        name
    }

    /// Each lookup gets one of these addresses, in turn. Without any, the resolver is down.
    pub(crate) fn answer(&self, addresses: &[Ipv4Addr]) {
        let answers = Answers {
            addresses: addresses.to_vec(),
            lookups: 0,
        };
        NAMES.lock().unwrap().insert(self.0.clone(), answers);
    }

    /// Returns the number of lookups since the last call of [`answer`](Self::answer).
    pub(crate) fn lookups(&self) -> usize {
        NAMES.lock().unwrap()[&self.0].lookups
    }
}

type Getaddrinfo = unsafe extern "C" fn(
    *const c_char,
    *const c_char,
    *const addrinfo,
    *mut *mut addrinfo,
) -> c_int;

/// # Safety
///
/// The arguments must be valid for the system's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn getaddrinfo(
    node: *const c_char,
    service: *const c_char,
    hints: *const addrinfo,
    found: *mut *mut addrinfo,
) -> c_int {
    // SAFETY: the next symbol of this name is the system's function, which has this type.
    let system = unsafe {
        let symbol = libc::dlsym(libc::RTLD_NEXT, c"getaddrinfo".as_ptr());
        std::mem::transmute::<*mut c_void, Getaddrinfo>(symbol)
    };
    // SAFETY: `node` is null or a C string.
    let name = (!node.is_null()).then(|| unsafe { CStr::from_ptr(node) }.to_string_lossy());
    let mut address = None;
    if let Some(answers) = NAMES.lock().unwrap().get_mut(&*name.unwrap_or_default()) {
        answers.lookups += 1;
        let Some(turn) = answers.lookups.checked_rem(answers.addresses.len()) else {
            return libc::EAI_AGAIN;
        };
        address = CString::new(answers.addresses[turn].to_string()).ok();
    }
    let node = address.as_deref().map_or(node, CStr::as_ptr);
    // SAFETY: these are the caller's arguments, or a C string that outlives the call.
    unsafe { system(node, service, hints, found) }
}
