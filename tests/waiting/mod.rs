//! Waiting on real servers: who is woken by whom, who is not lost, who sees it, and what is left behind by those who go away.
mod bundles;
mod history;
mod leaving;
mod sharing;
mod slots;
mod told;
mod wakeups;
mod watching;
