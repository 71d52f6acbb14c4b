//! Tests `CallBatch` requests whose calls belong to several node groups.

use redlockd::proto::call_result::Outcome;
use redlockd::proto::{self, ReleaseOutcome};
use tonic::Code;
use tonic_types::StatusExt;

use crate::support::batches::{acquire_call, call_batch, grant_of, release_call, send_batch};
use crate::support::*;

async fn single_group_batch(
    proxy: &Proxy,
    calls: Vec<proto::Call>,
) -> Result<Vec<Outcome>, tonic::Status> {
    let mut request = tonic::Request::new(proto::CallBatchRequest { calls });
    request.metadata_mut().insert("redlock-single-group", 1.into());
    send_batch(proxy, request).await
}

#[tokio::test]
async fn a_batch_of_several_groups_is_rejected_only_on_request() {
    let home = Deployment::nodes(3).patient().without_bootstrap();
    let eu = Deployment::nodes(3).without_bootstrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let config =
        format!("[groups.eu]\nprefixes = ['eu/', 'de/', 'fr/']\nnodes.urls = {:?}", eu.urls());
    std::fs::write(&file, config).unwrap();

    let builder = home.proxy().config_file(file.path());
    builder.bootstrap().await;
    let proxy = builder.start().await;
    until("both groups to grant", || async {
        proxy.nodes().await.groups.iter().all(|group| group.not_ready.is_empty()).then_some(())
    })
    .await;
    let acquire =
        |name| acquire_call(proto::AcquireRequest { ttl: seconds(280), ..request_for(name) });

    let calls = vec![acquire("eu/1"), acquire("de/1"), release_call("malformed")];
    let results = single_group_batch(&proxy, calls).await.unwrap();
    let lock_id = &grant_of(&results[0]).unwrap().lock_id;

    let mixed = vec![acquire("orders/1"), acquire("de/2"), release_call(lock_id)];
    let status = single_group_batch(&proxy, mixed.clone()).await.unwrap_err();
    let info = status.get_details_error_info().unwrap();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert_eq!(info.reason, "MIXED_GROUPS");
    assert_eq!(info.metadata["prefixes"], "de/\neu/");

    // Every call succeeds now, so none has run before.
    let results = call_batch(&proxy, mixed).await.unwrap();
    assert!(results[..2].iter().all(|result| grant_of(result).is_some()), "{results:?}");
    let Outcome::Release(release) = &results[2] else { panic!("{results:?}") };
    assert_eq!(release.outcome(), ReleaseOutcome::Released);
    assert_eq!(proxy.metric_sum("redlock_batch_splits_total", "").await, 1.0);

    // The error does not list a prefix that the caller may not see.
    let access = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&access, "[anybody]\nlock = ['orders/*', 'eu/*', 'de/*']").unwrap();
    let tenant = builder.flags(&["--access-file", access.path().to_str().unwrap()]).start().await;

    let mixed = vec![acquire("orders/2"), acquire("de/3"), acquire("fr/1")];
    let status = single_group_batch(&tenant, mixed).await.unwrap_err();
    assert_eq!(status.get_details_error_info().unwrap().metadata["prefixes"], "de/");
}
