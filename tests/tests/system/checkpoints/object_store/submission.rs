//! Mistakes in a store's settings are refused before a job exists.

use berth_testkit::fault_proxy::{ERROR_DETAIL, FaultProxy, ProxyFault};
use berth_testkit::seaweed::BUCKET;

use super::{TrainingSite, USER, bucket_job, site_job};
use crate::bucket::{TestBucket, assert_fails, set_secret};
use crate::harness::single_master;

async fn assert_refused(site: &TrainingSite, file: &str, field: &str, cause: &str) {
    let output = site.submit_as(USER, file).await;
    assert_fails(&output, field);
    assert_fails(&output, cause);
    assert!(!output.stderr.contains(ERROR_DETAIL), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_bucket_endpoint_or_key_is_refused_but_an_outage_is_not() {
    let site = TrainingSite::start(TestBucket::start(), single_master(2)).await;
    let job = |field: &str, bucket: &str| {
        format!("{}{field} = 's3://{bucket}/run'\n", site_job("package.py"))
    };
    let web_server = FaultProxy::start(site.bucket.server.address());
    // SeaweedFS creates a bucket at its first write, so the proxy gives S3's answer.
    let no_bucket = ProxyFault::Refuse {
        status: 404,
        code: "NoSuchBucket",
    };
    site.bucket
        .proxy
        .fail_matching("PUT /no-such-bucket", no_bucket);

    for field in ["checkpoint.from", "checkpoint.dir"] {
        assert_refused(&site, &job(field, "no-such-bucket"), field, "NoSuchBucket").await;
        let file = job(field, BUCKET);
        let misdirected = format!("{file}env.AWS_ENDPOINT_URL = '{}'", web_server.endpoint());
        for fault in [
            ProxyFault::Refuse {
                status: 404,
                code: "",
            },
            ProxyFault::CutRequest,
        ] {
            web_server.fail_from(0, fault);
            assert_refused(&site, &misdirected, field, "endpoint").await;
        }
        for secret in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
            set_secret(&site.cluster, USER, secret, "dummy-wrong").await;
            assert_refused(&site, &file, field, &format!("check {secret}")).await;
            site.bucket.give_keys(&site.cluster, USER).await;
        }
    }
    let field = "checkpoint.from";
    assert_refused(&site, &job(field, BUCKET), field, "no complete checkpoint").await;
    let include_finished = true;
    assert!(site.client.jobs(include_finished).await.unwrap().is_empty());

    site.bucket.proxy.fail_from(0, ProxyFault::Unavailable);
    site.submit(&bucket_job("package.py")).await;
    site.finish().await;
}
