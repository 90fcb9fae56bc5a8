//! Starts a manager: opens its parts in order, binds its listeners and spawns its loops.

use std::time::Duration;

use base_clock::{Clock, SharedClock};
use base_net::tasks::TaskGroup;
use futures::future::BoxFuture;
use manager_billing::BillingState;
use manager_core::clock::TimeKeeper;
use manager_core::{CoreState, leases};
use manager_db::ManagerDb;
use manager_edges::EdgesState;
use manager_http::{ApiState, HttpState, rest};
use manager_identity::IdentityState;
use manager_lifecycle::{LifecycleState, cell_resync, feed_reader};
use manager_operations::{OperationsState, members, rpc, upgrade};
use manager_recovery::ownership::start::Confirmation;
use manager_recovery::{fleet_store, ownership};

use crate::{Manager, ManagerConfig, ManagerError, expiry};

impl Manager {
    /// Opens the database, binds both listeners and spawns the background loops on `tasks`. The database
    /// closes when `tasks` is stopped. It waits for as long as the database may be a copy.
    ///
    /// # Errors
    /// Fails if the database cannot be opened or was not initialized with this fleet key ([`crate::init_fleet`]), if
    /// this binary does not support the fleet's data format, if a certificate is invalid, or if an address
    /// cannot be bound.
    pub fn start(
        config: ManagerConfig,
        clock: SharedClock,
        tasks: &TaskGroup,
    ) -> BoxFuture<'static, Result<Manager, ManagerError>> {
        Box::pin(start_manager(config, clock, tasks.clone()))
    }
}

async fn start_manager(
    mut config: ManagerConfig,
    clock: SharedClock,
    tasks: TaskGroup,
) -> Result<Manager, ManagerError> {
    manager_links::policy::check_site(&config)?;
    let db = ManagerDb::open(&config.database).await?;
    ownership::start::confine_drill(&db, &mut config).await?;
    let time = TimeKeeper::open(clock.clone(), &db, config.compare_clocks).await?;
    let configured = config.clone();
    let (backup_store, freshness) = fleet_store::open(&db, &mut config, time.clock.now()).await?;
    manager_recovery::migrate::at_start(&db, &config).await?;
    let core = CoreState::open(config, db, time, tasks.clone()).await?;
    upgrade::record_version(&core.db).await?;

    let lifecycle = LifecycleState::open(core.clone(), backup_store, freshness).await?;
    let Confirmation::Confirmed(claim) = ownership::start::confirm(&lifecycle).await? else {
        core.db.close().await;
        return Manager::start(configured, clock, &tasks).await;
    };

    manager_recovery::disaster_recovery::backups::check_store_at_start(&lifecycle).await;

    let operations = OperationsState::new(lifecycle.clone());
    let api = ApiState {
        identity: IdentityState::new(core.clone())?,
        billing: BillingState::new(lifecycle.clone()),
        edges: EdgesState::new(lifecycle.clone()),
        operations: operations.clone(),
        http: HttpState::new(lifecycle.clone()),
    };

    // Gateways must not receive the routes of a restored database before it has the newer clusters.
    cell_resync::adopt_from_all_cells(&lifecycle).await?;
    feed_reader::load(&lifecycle).await?;

    let listen_error = |cause| ManagerError::Listen { address: core.config.rpc_listen, cause };
    let rpc_listener = base_net::listener::bind(core.config.rpc_listen).map_err(listen_error)?;
    let rpc_address = rpc_listener.local_addr().map_err(listen_error)?;
    members::this_manager::start(&operations, rpc_address).await?;
    rpc::serve(&operations, rpc_listener, manager_edges::rpc::routes(&api.edges));
    manager_shares::start_watchdog(&tasks).map_err(ManagerError::Watchdog)?;
    let rest_address = rest::serve(api.clone()).await?;
    core.mail.set_bound_address(rest_address);

    manager_lifecycle::spawn_loops(&lifecycle);
    manager_billing::spawn_loops(&api.billing);
    manager_edges::spawn_loops(&api.edges);
    manager_recovery::spawn_loops(&lifecycle);
    manager_operations::spawn_loops(&operations);
    tasks.spawn(ownership::watch::run(operations.ownership.clone(), claim));
    if !core.settings().is_drill {
        manager_events::spawn_loops(&lifecycle);
    }
    manager_prober::spawn_loops(&lifecycle);
    tasks.spawn(manager_core::refusals::run(core.clone()));
    leases::spawn_exclusive(&core, "expiry", &core, expiry::run);

    let stop = tasks.stopping();
    tasks.spawn_graceful(async move {
        stop.cancelled().await;
        // The stop must not wait for a database that is down.
        let _ =
            tokio::time::timeout(Duration::from_secs(1), manager_core::refusals::flush(&core, None)).await;
        leases::release(&core).await;
        core.db.close().await;
    });
    Ok(Manager { state: operations, api, rest_address, rpc_address })
}
