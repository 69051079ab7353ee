//! Opens connections to servers, and sends commands over them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::select_ok;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::io::tcp::socket2::SockRef;
use redis::{AsyncConnectionConfig, Client, ConnectionAddr, PushInfo, PushKind, RedisError, Value};
#[cfg(unix)]
use tokio::net::UnixStream;
use tokio::net::{TcpStream, lookup_host};

use super::client::with_login;
use super::login::log_in;
use super::socket::Socket;
use super::tls::Tls;
use crate::stores::Credentials;
use crate::stores::redis::protocol::capabilities::Capabilities;
use crate::stores::redis::protocol::command::Command;
use crate::stores::redis::protocol::errors::with_hint_at_start;

/// An open connection.
#[derive(Clone)]
pub(crate) struct Link {
    transport: Transport,
    /// Whether new commands have to go over another connection.
    pub(crate) broken: Arc<AtomicBool>,
    pub(crate) capabilities: Capabilities,
}

#[derive(Clone)]
enum Transport {
    Socket(Socket),
    /// For TLS whose certificates only the `redis` crate knows: those of the application's client, or the roots that are compiled in.
    Tls(MultiplexedConnection),
}

/// Opens a connection. The caller sets the time limit.
pub(crate) async fn open(client: &Client, tls: Option<&Tls>, login: Option<&Credentials>) -> Result<Link, RedisError> {
    let client = &with_login(client, login)?;
    let broken = Arc::new(AtomicBool::new(false));
    let transport = connect(client, tls, &broken).await.map_err(|error| with_hint_at_start(error, client))?;
    let mut link = Link { transport, broken, capabilities: Capabilities::OF_ANY_SERVER };
    // No user needs a right for `HELLO`. But only with RESP3 it's certain that the server knows it: a proxy may close the connection instead.
    if client.get_connection_info().redis_settings().protocol().supports_resp3()
        && let Ok(hello) = link.send(&Command::new("HELLO"), Duration::MAX).await
    {
        link.capabilities = Capabilities::of(&hello);
    }
    Ok(link)
}

#[cfg_attr(not(feature = "tls"), allow(unused_variables))]
async fn connect(client: &Client, tls: Option<&Tls>, broken: &Arc<AtomicBool>) -> Result<Transport, RedisError> {
    let info = client.get_connection_info();
    let settings = info.redis_settings();
    #[cfg(feature = "tls")]
    if let (ConnectionAddr::TcpTls { host, port, insecure: false, .. }, Some(tls)) = (info.addr(), tls)
        && let Some(stream) = tls.connect(host, connect_tcp(host, *port, info.tcp_settings()).await?).await?
    {
        let (reader, writer) = tokio::io::split(log_in(stream, settings).await?);
        return Ok(Transport::Socket(Socket::new(reader, writer, broken.clone())));
    }
    match info.addr() {
        ConnectionAddr::Tcp(host, port) => {
            let stream = connect_tcp(host, *port, info.tcp_settings()).await?;
            let (reader, writer) = log_in(stream, settings).await?.into_split();
            Ok(Transport::Socket(Socket::new(reader, writer, broken.clone())))
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => {
            let (reader, writer) = log_in(UnixStream::connect(path).await?, settings).await?.into_split();
            Ok(Transport::Socket(Socket::new(reader, writer, broken.clone())))
        }
        _ => {
            let mut config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
            if settings.protocol().supports_resp3() {
                config = config.set_push_sender(end_watcher(broken));
            }
            client.get_multiplexed_async_connection_with_config(&config).await.map(Transport::Tls)
        }
    }
}

/// Connects to all addresses of a host at once. The first connection counts.
async fn connect_tcp(host: &str, port: u16, settings: &TcpSettings) -> io::Result<TcpStream> {
    let tries: Vec<_> = lookup_host((host, port)).await?.map(|address| Box::pin(TcpStream::connect(address))).collect();
    if tries.is_empty() {
        return Err(io::Error::other("the host has no address"));
    }
    let (stream, _) = select_ok(tries).await?;
    stream.set_nodelay(settings.nodelay())?;
    let socket = SockRef::from(&stream);
    if let Some(keepalive) = settings.keepalive() {
        socket.set_tcp_keepalive(keepalive)?;
    }
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(settings.user_timeout())?;
    Ok(stream)
}

/// With RESP3, the `redis` crate reports the end of a connection by a push. So no command has to fail to find it out.
fn end_watcher(broken: &Arc<AtomicBool>) -> impl Fn(PushInfo) -> Result<(), redis::aio::SendError> + use<> {
    let broken = broken.clone();
    move |push| {
        if push.kind == PushKind::Disconnection {
            broken.store(true, Ordering::Release);
        }
        Ok(())
    }
}

impl Link {
    pub(crate) fn close_batches(&self) {
        if let Transport::Socket(socket) = &self.transport {
            socket.close_batches();
        }
    }

    pub(crate) async fn send(&self, command: &Command, timeout: Duration) -> Result<Value, RedisError> {
        let answer = match &self.transport {
            Transport::Socket(socket) => socket.send(command, timeout).await,
            Transport::Tls(redis) => {
                Box::pin(with_timeout(redis, timeout).send_packed_command(&command.for_redis())).await
            }
        };
        answer.and_then(Value::extract_error)
    }

    /// Sends commands together. Each has an answer of its own.
    pub(crate) async fn send_all(&self, commands: &[Command], timeout: Duration) -> Result<Vec<Value>, RedisError> {
        match &self.transport {
            Transport::Socket(socket) => socket.send_all(commands, timeout).await,
            Transport::Tls(redis) => {
                let mut pipeline = redis::pipe();
                for command in commands {
                    pipeline.add_command(command.for_redis());
                }
                with_timeout(redis, timeout).send_packed_commands(&pipeline, 0, commands.len()).await
            }
        }
    }
}

fn with_timeout(redis: &MultiplexedConnection, timeout: Duration) -> MultiplexedConnection {
    let mut redis = redis.clone();
    redis.set_response_timeout(timeout);
    redis
}
