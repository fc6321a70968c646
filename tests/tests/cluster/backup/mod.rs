//! Backups of real daemons, made and restored by the real commands.

mod disaster;
mod live_restore;
mod placement;
mod support;
