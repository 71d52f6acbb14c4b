use std::time::Duration;

use redlock_client::{Client, Lease};
use tokio::signal::unix::{SignalKind, signal};

pub async fn daily_report(client: Client) -> std::io::Result<()> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let request = client.lock("report").at_most_every(Duration::from_hours(22));
    let work = async |_: &Lease| {
        println!("working");
        tokio::time::sleep(Duration::from_secs(600)).await;
    };

    tokio::select! {
        result = client.with_lock(request, work) => println!("{result:?}"),
        _ = sigterm.recv() => println!("interrupted"),
    }
    client.shutdown().await;
    Ok(())
}
