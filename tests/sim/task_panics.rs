//! Counts panics, because Tokio catches those of spawned tasks and lets the run continue.

use std::cell::Cell;
use std::panic;
use std::sync::Once;

thread_local! {
    static PANICS: Cell<u64> = const { Cell::new(0) };
}

/// Returns a number that rises with each later panic on this thread. A run uses only one thread.
pub fn count() -> u64 {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANICS.set(PANICS.get() + 1);
            print(info);
        }));
    });
    PANICS.get()
}

#[test]
#[should_panic(expected = "a task of seed 1 has panicked")]
fn a_panic_in_a_spawned_task_fails_the_run() {
    crate::scripted::record(crate::scripted::SIZE, async |stage| {
        tokio::spawn(async { panic!("a defect") });
        stage.wait(10).await;
    });
}
