//! Backups to a real S3 server on loopback. It needs `minio` on the `PATH`, and runs only with `--test backup-bucket`.

#[path = "../cluster/backup/support.rs"]
mod support;

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tests::clients::request_queue::Attempt;
use tests::process::{free_address, try_request, until};

use crate::support::{command, ends, lone, read, samples, write_samples};

const SECRET: &str = "of-this-test-only";

struct BucketServer(Child);

impl Drop for BucketServer {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[test]
fn backups_to_a_bucket_can_be_restored() {
    let (dir, old, new) = (tempfile::tempdir().expect("a directory"), lone(), lone());
    let address = free_address();
    std::fs::create_dir_all(dir.path().join("disk/vault")).expect("a bucket");
    let mut minio = Command::new("minio");
    minio.current_dir(&dir).args(["server", "disk", "--certs-dir", "certs", "--address", &address.to_string()]).stdout(Stdio::null());
    minio.envs([("MINIO_ROOT_USER", "tester"), ("MINIO_ROOT_PASSWORD", SECRET), ("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
    let _server = BucketServer(minio.spawn().expect("minio is installed"));
    let health = || try_request(address, "GET", "/minio/health/cluster", &[], b"", Duration::from_secs(2));
    until("the server is ready", || matches!(health(), Attempt::Answered(answer) if answer.status == 200));
    let endpoint = format!("http://{address}");
    let run = |code, daemon, secret, words: &str| {
        let mut command = command(dir.path(), daemon, words);
        command.envs([("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", secret)]);
        command.envs([("AWS_ENDPOINT_URL", &endpoint), ("AWS_METADATA_ENDPOINT", &endpoint)]);
        ends(code, command)
    };
    for (number, flags) in [(1, ""), (2, " --full"), (3, "")] {
        write_samples(&old, number);
        run(0, &old, SECRET, &format!("backup --to s3://vault/für/prod/{flags}"));
    }
    assert_eq!(run(0, &old, SECRET, "backup prune --from s3://vault/für/prod --keep 1")["deleted_files"], 3);
    assert_eq!(run(0, &old, SECRET, "backup verify --from s3://vault/für/prod")["keys"], 9);
    assert_eq!(read(&new, "kv/data/a"), None);
    run(0, &new, SECRET, "restore --from s3://vault/für/prod");
    assert_eq!(samples(&new), samples(&old));
    run(3, &old, SECRET, "backup list --from s3://vault");
    assert!(run(1, &old, "wrong", "backup --to s3://vault").to_string().contains("SignatureDoesNotMatch"));
    assert!(run(1, &old, SECRET, "backup --to s3://absent").to_string().contains("NoSuchBucket"));
}
