//! What the connections of one listener share: its rules for logins, and the limits on pending clients.
//!
//! Three things keep pending clients from slowing down those that have logged in. Each needs a login slot, which bounds
//! their number. A rate limit, called the pace, bounds how often they may attempt a login. And the [`LoginThread`] runs
//! their handshakes, so that those do not delay the threads that serve requests.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::runtime::{Builder, Handle, Runtime};
use walrus_broker::Broker;
use walrus_broker::status::Status;
use walrus_common::platform::fd_limit;
use walrus_common::platform::local_users::LocalUsers;
use walrus_config::Auth;
use walrus_context::access::{Session, audit};
use walrus_context::budget::Reservation;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_security::Principal;
use walrus_security::login_slots::{ConnectionRates, LoginSlot, LoginSlots, SLOTS};
use walrus_security::sasl::Mechanism;

use crate::Listener;
use crate::kafka::handler::Handlers;

/// Maximum number of pending clients of all listeners in secure mode. It bounds the data that unauthenticated clients
/// can leave in the kernel's socket buffers. The broker's own buffers for TLS and the login are allocated only once the
/// rate limit lets a client proceed, so that limit bounds them.
const PENDING_MAX: usize = 4096;

/// The thread that runs the TLS handshakes and logins of the client, admin and peer ports. Dropping it ends them.
pub struct LoginThread(Option<Runtime>);

impl LoginThread {
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("walrus-login").enable_all().build()?;
        Ok(LoginThread(Some(runtime)))
    }

    pub fn handle(&self) -> Handle {
        self.0.as_ref().expect("the thread is running").handle().clone()
    }
}

impl Drop for LoginThread {
    fn drop(&mut self) {
        // A plain drop would block until the runtime has stopped, which Tokio does not allow inside a task.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The login rules and limits of one listener.
pub struct Port {
    pub name: Arc<str>,
    pub broker: Arc<Broker>,
    pub status: Arc<Status>,
    pub(crate) handlers: &'static dyn Handlers,
    /// True if passwords may be sent, because the listener uses TLS or is on loopback.
    pub is_confidential: bool,
    pub(super) is_plaintext: bool,
    pub(super) auth: Auth,
    pub(super) users: LocalUsers,
    /// `None` in open mode.
    pub(super) thread: Option<Handle>,
    slots: LoginSlots,
    /// Shared by all listeners.
    rates: Arc<ConnectionRates>,
}

/// The permission to become a normal connection.
pub(crate) struct Admission {
    pub(super) session: Session,
    pub(super) seat: Seat,
}

/// One connection's share of `--max-connections`, released on drop.
pub(crate) struct Seat {
    _connection: Reservation,
    slot: Option<LoginSlot>,
}

impl Seat {
    /// Keeps the connection's login slot for as long as the connection lives, and exempts it from eviction. The slots
    /// account for the file descriptors of all clients, not only of the pending ones.
    pub(super) fn keep(&mut self, slot: LoginSlot) {
        slot.protect();
        self.slot = Some(slot);
    }
}

impl Port {
    /// Returns the port of each listener. `login_runtime` is used only in secure mode.
    pub(crate) fn of_all(
        listeners: &[Listener],
        status: &Arc<Status>,
        handlers: &'static dyn Handlers,
        login_runtime: &Handle,
    ) -> Vec<Arc<Port>> {
        let broker = status.broker();
        let thread = broker.security.is_some().then_some(login_runtime);
        let spare = fd_limit::for_client_strangers(fd_limit::limit());
        // There is a slot for each allowed connection, plus some for the spare file descriptors, so pending clients can
        // also use the slots of connections that are not open. A port without a free slot closes new connections. With
        // the spare descriptors alone, it would turn away most clients when many connect at once, as after a restart.
        let slots = LoginSlots::new(broker.connections.limit().saturating_add(spare.min(SLOTS)));
        let slots = if thread.is_some() { slots.with_pending_max(PENDING_MAX) } else { slots };
        let rates = Arc::<ConnectionRates>::default();
        let port = |listener: &Listener| {
            let is_plaintext = thread.is_none() || listener.plaintext;
            Arc::new(Port {
                name: Arc::clone(&listener.name),
                broker: Arc::clone(broker),
                status: Arc::clone(status),
                handlers,
                is_confidential: !is_plaintext || listener.bound.ip().to_canonical().is_loopback(),
                is_plaintext,
                auth: listener.auth.unwrap_or(Auth::Sasl),
                users: listener.users.clone(),
                thread: thread.cloned(),
                slots: slots.with_own_pace(),
                rates: Arc::clone(&rates),
            })
        };
        listeners.iter().map(port).collect()
    }

    /// Returns the slot of a connection that was just accepted, or `None` if it must be closed.
    pub(crate) async fn take_slot(&self, host: IpAddr) -> Option<LoginSlot> {
        self.slots.acquire(host).await.inspect_err(|lost| audit::login_failed(None, host, lost)).ok()
    }

    /// Waits for the quota of a new connection's address, if it has one. Returns `None` if it must be closed.
    pub(super) async fn check_connection_rate(&self, host: IpAddr) -> Option<()> {
        let rate = self.broker.context.metadata.access().borrow().quotas.connection_rate(host);
        if let Some(rate) = rate
            && !self.rates.admit(host, rate).await
        {
            let reason = "the address exceeds its connection_creation_rate; reuse connections, or raise the quota";
            audit::login_failed(None, host, reason);
            return None;
        }
        Some(())
    }

    /// Returns the principal of a new client without a login.
    pub(super) fn anonymous(&self) -> Principal {
        Principal::anonymous(&self.broker.context.metadata.access().borrow().quotas)
    }

    /// Fails if a certificate names a password user or an issuer's user, whose ACLs it would otherwise get.
    pub(super) fn check_certified(&self, principal: &Principal, host: IpAddr) -> Result<(), BrokerError> {
        let metadata = &self.broker.context.metadata;
        if metadata.caught_up().is_none() {
            return Err(not_caught_up(Some(principal.name()), host));
        }
        let mut prefixes = self.broker.context.config.oauth_issuers.iter().map(|issuer| issuer.rules.prefix.as_str());
        let text = if metadata.access().borrow().users.contains_key(principal.name()) {
            "the certificate has the name of a password user; issue another name, or delete that user and its ACLs"
        } else if prefixes.any(|prefix| !prefix.is_empty() && principal.name().starts_with(prefix)) {
            "the certificate's name begins with the prefix of an --oauth-issuer; issue another name"
        } else {
            return Ok(());
        };
        audit::login_failed(Some(principal.name()), host, text);
        Err(BrokerError::new(ErrorKind::Unauthenticated, text))
    }

    /// Returns true if the clients of a listener with logins may use `mechanism`.
    pub(crate) fn offers(&self, mechanism: Mechanism) -> bool {
        match mechanism {
            Mechanism::Scram(_) => true,
            Mechanism::Plain => self.is_confidential,
            Mechanism::OauthBearer => self.is_confidential && !self.broker.context.config.oauth_issuers.is_empty(),
        }
    }

    /// Admits a client as `principal`, which is `None` in open mode. `mechanism` says how it was identified. Fails with
    /// `NotReady` while the ACLs may be out of date, and with `Overloaded` at the connection limit.
    pub(super) fn admit(
        &self,
        principal: Option<Principal>,
        host: IpAddr,
        mechanism: &str,
    ) -> Result<Admission, BrokerError> {
        let broker = &self.broker;
        if let Some(principal) = &principal
            && !principal.is_admin()
            && broker.context.metadata.caught_up().is_none()
        {
            return Err(not_caught_up(Some(principal.name()), host));
        }
        let owner = principal.as_ref().and_then(Principal::owner);
        let Some(connection) = broker.reserve_connection(principal.as_ref()) else {
            broker.counters.connections_rejected.fetch_add(1, Ordering::Relaxed);
            let reason = match owner {
                Some(_) => "the user has too many connections; raise its max_connections, or --max-connections",
                None => "the node has too many connections; raise --max-connections",
            };
            audit::login_failed(owner, host, reason);
            return Err(BrokerError::new(ErrorKind::Overloaded, "too many connections"));
        };
        let seat = Seat { _connection: connection, slot: None };
        let Some(principal) = principal else { return Ok(Admission { session: Session::open(), seat }) };
        audit::login(&principal, host, mechanism);
        Ok(Admission { session: Session::new(&broker.context.metadata, principal, host), seat })
    }
}

/// Logs and returns the error of a node whose users and ACLs may be out of date.
pub(super) fn not_caught_up(user: Option<&str>, host: IpAddr) -> BrokerError {
    let text = "this node serves only admin until it has caught up with the cluster; retry, or use another node";
    audit::login_failed(user, host, text);
    BrokerError::not_ready(text)
}
