//! A fake DNS resolver. This program defines its own `getaddrinfo`, which the standard library then
//! calls. It resolves names under `locks.test`, and forwards all others to the system.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::net::Ipv4Addr;
use std::sync::Mutex;

use libc::addrinfo;

static NAMES: Mutex<BTreeMap<String, Answers>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Answers {
    addresses: Vec<Ipv4Addr>,
    /// Whether each lookup returns all addresses instead of just one.
    are_together: bool,
    lookups: usize,
}

impl Answers {
    fn look_up(&mut self) -> Vec<Ipv4Addr> {
        self.lookups += 1;
        match self.lookups.checked_rem(self.addresses.len()) {
            Some(turn) if !self.are_together => vec![self.addresses[turn]],
            _ => self.addresses.clone(),
        }
    }
}

/// A host name whose DNS records are controlled by a test.
pub(crate) struct Name(pub(crate) String);

impl Name {
    pub(crate) fn new(address: Ipv4Addr) -> Name {
        let name = Name(format!("{}.locks.test", uuid::Uuid::new_v4().simple()));
        name.answer(&[address]);
        name
    }

    /// Makes lookups return these addresses one at a time, in rotation. An empty list simulates a
    /// resolver outage.
    pub(crate) fn answer(&self, addresses: &[Ipv4Addr]) {
        let answers = Answers {
            addresses: addresses.to_vec(),
            ..Answers::default()
        };
        NAMES.lock().unwrap().insert(self.0.clone(), answers);
    }

    /// Makes each lookup return all of these addresses, in this order.
    pub(crate) fn answer_with_all(&self, addresses: &[Ipv4Addr]) {
        let answers = Answers {
            addresses: addresses.to_vec(),
            are_together: true,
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
    // SAFETY: `RTLD_NEXT` finds the C library's `getaddrinfo`, which has this signature.
    let system = unsafe {
        let symbol = libc::dlsym(libc::RTLD_NEXT, c"getaddrinfo".as_ptr());
        std::mem::transmute::<*mut c_void, Getaddrinfo>(symbol)
    };
    // SAFETY: `node` is null or a C string.
    let name = (!node.is_null()).then(|| unsafe { CStr::from_ptr(node) }.to_string_lossy());
    let name = name.unwrap_or_default();
    let addresses = NAMES.lock().unwrap().get_mut(&*name).map(Answers::look_up);
    let Some(addresses) = addresses else {
        // SAFETY: the caller's arguments are passed on unchanged.
        return unsafe { system(node, service, hints, found) };
    };
    let (mut end, mut status) = (found, libc::EAI_AGAIN);
    for address in addresses {
        let node = CString::new(address.to_string()).unwrap();
        // SAFETY: `end` is either the caller's output pointer or the `ai_next` field of the last
        // entry. Joining lists is safe, because `freeaddrinfo` frees each entry separately.
        unsafe {
            status = system(node.as_ptr(), service, hints, end);
            while status == 0 && !(*end).is_null() {
                end = &raw mut (**end).ai_next;
            }
        }
    }
    status
}
