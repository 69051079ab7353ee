//! `redlock://[user:password@]h1,h2,h3[/db][?..]`, and lists of URLs.

use tracing::warn;

use super::parts::Parts;
use super::target;
use crate::LockError;
use crate::error::invalid;
use crate::stores::certificates::Certificates;
use crate::stores::redis::topology::redlock::MOST_SERVERS;
use crate::stores::redis::transport::connector::Target;

const SCHEME: &str = "redlock://";
const FORM: &str = "`redlock://[user:password@]h1[:port],h2[:port],h3[:port][/db][?..]`";

pub(in crate::stores::redis) fn is_one(url: &str) -> bool {
    url.get(..SCHEME.len()).is_some_and(|scheme| scheme.eq_ignore_ascii_case(SCHEME))
}

/// The URLs of the servers. They have everything but the host in common.
pub(in crate::stores::redis) fn each_url(url: &str) -> Result<Vec<String>, LockError> {
    let Parts { credentials, hosts, path, query, name } = Parts::of(url);
    let bad = |why: &str| Err(invalid("url", format!("{why}: it has the form {FORM}")));
    if url.contains('#') || !name.is_empty() {
        return bad("it has a `#`, which has no meaning there and is percent-encoded (`%23`) in a password");
    }
    // If such an `@` belongs to a password, we would take a part of the password for a host.
    if path.contains('@') || query.contains('@') {
        return bad("it has an `@` behind the hosts; `/`, `?` and `@` are percent-encoded in a password");
    }
    if credentials.matches('@').count() > 1 {
        return bad(
            "it has more than one `@`; user and password stand once, and an `@` in them is percent-encoded (`%40`)",
        );
    }
    if hosts.is_empty() {
        return bad("it names no servers");
    }
    let addresses = Parts::of(url).addresses("redis", "server", 6379, FORM)?;
    let hosts = addresses.iter().filter_map(|address| address.strip_prefix("redis://"));
    Ok(hosts.map(|host| format!("redis://{credentials}{host}{path}{query}")).collect())
}

/// The servers that these URLs name.
pub(in crate::stores::redis) fn targets(
    urls: &[String],
    certificates: &Certificates,
) -> Result<Vec<Target>, LockError> {
    let mut targets: Vec<Target> = Vec::with_capacity(urls.len());
    let mut addresses: Vec<String> = Vec::with_capacity(urls.len());
    for (at, url) in urls.iter().enumerate() {
        let target = target(url, certificates)?;
        let Target::Server(client) = &target else {
            let reason = format!("server no. {} of a Redlock is a service; name its servers one by one", at + 1);
            return Err(invalid("redlock", reason));
        };
        // Upper and lower case make no difference in the name of a host.
        let address = client.get_connection_info().addr().to_string().to_ascii_lowercase();
        if addresses.contains(&address) {
            // The error doesn't quote the address. If a password isn't percent-encoded, that may be a part of it.
            let reason = format!("server no. {} stands there twice; each server has one vote", at + 1);
            return Err(invalid("redlock", reason));
        }
        addresses.push(address);
        targets.push(target);
    }
    check_number(targets.len())?;
    Ok(targets)
}

fn check_number(servers: usize) -> Result<(), LockError> {
    if servers < 3 {
        let reason = format!(
            "it needs at least three independent servers, and there are {servers}: of fewer, none may fail. Add servers, \
             or use one with `redis://`"
        );
        return Err(invalid("redlock", reason));
    }
    if servers > MOST_SERVERS {
        return Err(invalid("redlock", format!("at most {MOST_SERVERS} servers are possible")));
    }
    if servers.is_multiple_of(2) {
        warn!(target: "distlock", servers, "an even number of servers survives no more losses than one less would");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{each_url, is_one};

    #[test]
    fn the_servers_have_all_but_the_host_in_common() {
        assert!(is_one("redlock://a,b,c") && is_one("Redlock://a") && !is_one("redis://a") && !is_one("r"));
        let each = |url| each_url(url).unwrap();
        assert_eq!(each("redlock://a,B:1"), ["redis://a:6379", "redis://b:1"]);
        assert_eq!(
            each("redlock://u:p%40@a,b/2?protocol=resp2"),
            ["redis://u:p%40@a:6379/2?protocol=resp2", "redis://u:p%40@b:6379/2?protocol=resp2"]
        );
    }

    #[test]
    fn what_may_be_part_of_a_password_is_neither_used_nor_told() {
        for url in [
            "redlock://u:geheim@a,u:geheim@b,u:geheim@c",
            "redlock://u:1,geheim,x?y@a,b,c",
            "redlock://u:1,geheim,x/1?y@a,b,c",
            "redlock://u:1,geheim.invalid,x/@a,b,c",
            "redlock://a,b,c#geheim",
            "redlock://u:1#geheim@a,b,c",
            "redlock://u:ge/geheim@a,b,c",
            "redlock://geheim:x,b,c",
            "redlock://geheim,geheim,c",
            "redlock://",
        ] {
            let error = each_url(url).unwrap_err().to_string();
            assert!(error.contains("it has the form") || error.contains("twice"), "{error}");
            assert!(!error.contains("geheim"), "{error}");
        }
    }
}
