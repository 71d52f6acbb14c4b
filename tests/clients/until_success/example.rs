use std::error::Error;
use std::time::Duration;

use redlock_client::{AcquireError, Client, Lease, WithLockError};

pub async fn daily_report(client: Client) -> Result<(), Box<dyn Error>> {
    let work = async |_: &Lease| {
        println!("working");
        tokio::time::sleep(Duration::from_secs(2)).await;
        std::io::Result::Ok(())
    };
    let attempt = async |_: &Lease| {
        let result = client.with_lock(client.lock("report"), work).await?;
        if result.is_ok() {
            let period = client.lock("report").at_most_every(Duration::from_hours(22));
            client.with_lock(period, async |_| {}).await?;
        }
        Ok(result)
    };

    match client.with_lock(client.lock("report/guard"), attempt).await.unwrap_or_else(Err) {
        Err(WithLockError::Acquire(AcquireError::Contended(_))) => println!("skipped"),
        result => result??,
    }
    client.shutdown().await;
    Ok(())
}
