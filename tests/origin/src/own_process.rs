//! For a test that changes something for its whole process, such as the memory account.

use std::process::Command;

const MARK: &str = "TEST_HAS_OWN_PROCESS";

/// Whether this process runs only the calling test. If not, it runs the test in one that does, and the caller returns.
///
/// # Panics
/// If the test fails there.
#[must_use]
pub fn has_own_process() -> bool {
    if std::env::var_os(MARK).is_some() {
        return true;
    }
    let thread = std::thread::current();
    let name = thread.name().expect("the harness names a thread after its test");
    let program = std::env::current_exe().expect("the tests have a file");
    let output = Command::new(program).args(["--exact", name]).env(MARK, "1").output().expect("it starts");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}");
    false
}
