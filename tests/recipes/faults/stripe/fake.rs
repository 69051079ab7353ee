//! Starts a fake Stripe server. The fakes are launched with our own scripts, because their standard
//! commands listen on every network interface.

use std::path::Path;

use harness::daemon::Daemon;
use harness::folder::Folder;
use harness::proxy::Proxy;
use harness::server::free_port;
use tokio::net::TcpStream;

const TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/tools");

const STATEFUL_MOCK: &str = "
const [, folder, port] = process.argv;
const app = require(folder + '/node_modules/stripe-stateful-mock').createExpressApp();
app.listen(Number(port), '127.0.0.1').on('request', request => console.log(request.method));
";

const LOCALSTRIPE: &str = "
import sys
sys.path.insert(0, sys.argv[1])
from localstripe import resources, server
resources.Store.dump_to_disk = lambda self: None  # all instances would share one file
server.web.run_app(server.app, host='127.0.0.1', port=int(sys.argv[2]))
";

pub(super) struct Fake {
    daemon: Daemon,
    address: String,
    _folder: Folder,
}

impl Fake {
    /// Starts `stripe-stateful-mock`, which has idempotency keys but no payment intents.
    pub(super) async fn with_keys() -> Fake {
        Fake::start("stripe-stateful-mock-0.0", ["node", "-e", STATEFUL_MOCK]).await
    }

    /// Starts `localstripe`, which has payment intents but no idempotency keys.
    pub(super) async fn with_intents() -> Fake {
        Fake::start("localstripe-1.15", ["python3", "-c", LOCALSTRIPE]).await
    }

    async fn start(package: &str, [program, option, script]: [&str; 3]) -> Fake {
        let package = format!("{TOOLS}/{package}");
        assert!(
            Path::new(&package).exists(),
            "{package} is missing, so run `cargo xtask full stripe`"
        );

        let port = free_port().to_string();
        let folder = Folder::new();
        let arguments = [option, script, &package, &port].map(str::to_owned);
        let daemon = Daemon::start(
            program,
            arguments.into(),
            folder.root().with_file_name("log"),
        )
        .await;

        let address = format!("127.0.0.1:{port}");
        daemon
            .until(async || TcpStream::connect(&address).await.is_ok())
            .await;
        Fake {
            daemon,
            address,
            _folder: folder,
        }
    }

    pub(super) async fn proxy(&self) -> Proxy {
        Proxy::start_before(self.address.clone(), free_port()).await
    }

    /// Counts the `POST` requests that have reached `stripe-stateful-mock`.
    pub(super) fn posts(&self) -> usize {
        self.daemon
            .log()
            .lines()
            .filter(|line| *line == "POST")
            .count()
    }
}
