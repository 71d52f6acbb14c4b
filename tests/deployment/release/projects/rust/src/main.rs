//! Takes a lock with the packaged client, and prints its fencing token.

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = redlock_client::Client::connect([std::env::var("REDLOCKD_SERVER")?]).await?;
    let lease = client.lock("orders/42").acquire().await?;
    println!("token {}", lease.token().ok_or("no token")?);
    lease.release().await?;
    Ok(())
}
