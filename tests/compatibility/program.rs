//! A program as it was written against version 0.1: it uses all that the library had then, and is never changed.

use std::time::Duration;

use redlockd::client::{
    AcquireError, Client, ConnectError, Contended, Lease, LockId, LockRequest, LossReason, Lost,
    ReleaseError, Released, Token, WithLockError,
};
use redlockd::fenced::{FencedRegister, StaleToken};

pub async fn works(proxy: String) -> Result<(), Box<dyn std::error::Error>> {
    let builder = Client::builder([proxy.clone()]).owner("0.1").patience(Duration::from_secs(20));
    let client: Client = builder
        .open_timeout(Duration::from_secs(20))
        .max_calls(10)
        .max_leases(10)
        .connect()
        .await?;
    let request: LockRequest =
        client.lock("orders/42").ttl(Duration::from_secs(60)).wait(Duration::from_secs(20));
    let lease: Lease = request
        .max_hold(Duration::from_secs(600))
        .notice(Duration::from_millis(100))
        .acquire()
        .await?;
    assert!(
        lease.is_valid()
            && lease.name() == "orders/42"
            && lease.valid_for() <= Duration::from_secs(60)
    );
    assert!(lease.valid_until() > tokio::time::Instant::now());
    let id: LockId = lease.lock_id();
    assert!(!id.as_str().is_empty());

    // The register had a type of its own for tokens.
    let token: Token = lease.token().ok_or("no token")?;
    let register = FencedRegister::new("nothing");
    let number = redlockd::engine::fencing::Token::new(token.get()).ok_or("no number")?;
    let written: Result<(), StaleToken> = register.write(number, "something");
    written?;
    assert_eq!(
        (register.read(number)?, register.peek(), register.highest()),
        ("something", "something", Some(number))
    );

    match client.lock("orders/42").owner("another").best_effort_token().acquire().await {
        Err(AcquireError::Contended(Contended { .. })) => {}
        other => return Err(format!("it is held: {other:?}").into()),
    }
    tokio::select! {
        Lost { reason, .. } = lease.lost() => assert_ne!(reason, LossReason::NotHeld),
        risk = lease.at_risk() => drop(risk),
        () = std::future::ready(()) => {}
    }
    let released: Result<Released, ReleaseError> = lease.release().await;
    assert_eq!(released?, Released::Freed);
    let work = client.with_lock(client.lock("orders/43").reentrant(), async |lease: &Lease| {
        lease.token().is_some()
    });
    let done: Result<bool, WithLockError> = work.await;
    assert!(done?);
    client.shutdown().await;
    let refused: Result<Client, ConnectError> = Client::connect(["http://[".to_owned()]).await;
    assert!(refused.is_err());
    Ok(())
}
