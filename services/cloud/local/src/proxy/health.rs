//! Health checks of a load balancer's targets.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cloud_interface::HealthCheck;
use futures::stream::{self, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::ProxyState;

/// Maximum concurrent checks per load balancer.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// Checks all targets indefinitely: at the configured interval, and immediately when they change.
pub(super) async fn run(shared: Arc<ProxyState>) {
    // The number of consecutive results that differ from each target's current state.
    let mut streaks: HashMap<IpAddr, u32> = HashMap::new();
    loop {
        let started = tokio::time::Instant::now();
        let routing = shared.routing.load_full();
        let check = &routing.check;
        let addresses: Vec<IpAddr> = routing.targets.iter().map(|item| item.target.address).collect();
        let results: Vec<(IpAddr, bool)> = stream::iter(addresses)
            .map(|address| {
                let check = check.clone();
                async move { (address, is_healthy(address, &check).await) }
            })
            .buffer_unordered(MAX_CONCURRENT_CHECKS)
            .collect()
            .await;

        streaks.retain(|address, _| routing.targets.iter().any(|item| item.target.address == *address));
        for backend in &routing.targets {
            let address = backend.target.address;
            let Some((_, passed)) = results.iter().find(|(item, _)| *item == address) else { continue };
            let streak = streaks.entry(address).or_default();
            *streak = apply_check_result(&backend.healthy, *passed, *streak, check);
            backend.was_healthy.fetch_or(backend.healthy.load(Ordering::Relaxed), Ordering::Relaxed);
        }

        let interval = Duration::from_millis(check.interval_ms.into());
        tokio::select! {
            () = tokio::time::sleep_until(started + interval) => {}
            () = shared.changed.notified() => {}
        }
    }
}

/// Applies one check result and returns the new streak. The health state flips when the streak reaches its
/// threshold.
fn apply_check_result(
    healthy: &std::sync::atomic::AtomicBool,
    passed: bool,
    streak: u32,
    check: &HealthCheck,
) -> u32 {
    if healthy.load(Ordering::Relaxed) == passed {
        return 0;
    }
    let threshold = if passed { check.healthy_after } else { check.unhealthy_after };
    if streak + 1 < threshold {
        return streak + 1;
    }
    healthy.store(passed, Ordering::Relaxed);
    0
}

async fn is_healthy(address: IpAddr, check: &HealthCheck) -> bool {
    let timeout = Duration::from_millis(check.timeout_ms.into());
    tokio::time::timeout(timeout, probe(SocketAddr::new(address, check.port), check.http_path.as_deref()))
        .await
        .is_ok_and(|result| result.unwrap_or(false))
}

async fn probe(address: SocketAddr, http_path: Option<&str>) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let Some(path) = http_path else { return Ok(true) };
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    Ok(status.starts_with(b"HTTP/1.") && status.ends_with(b" 200"))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;

    #[test]
    fn health_changes_after_enough_consecutive_results() {
        let check = HealthCheck {
            port: 1,
            http_path: None,
            interval_ms: 1,
            timeout_ms: 1,
            unhealthy_after: 3,
            healthy_after: 2,
        };
        for (from, results, to) in [
            (true, "++", true),
            (true, "--", true),
            (true, "---", false),
            (true, "--+--", true),
            (false, "+", false),
            (false, "++", true),
            (false, "+-+", false),
            (true, "---++", true),
        ] {
            let healthy = AtomicBool::new(from);
            let streak = results
                .chars()
                .fold(0, |streak, item| apply_check_result(&healthy, item == '+', streak, &check));
            assert_eq!(healthy.load(Ordering::Relaxed), to, "{from} {results} ({streak})");
        }
    }
}
