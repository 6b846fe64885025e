//! A member's other threads: they write the log and the database, and update watchers that are behind.

use std::time::Duration;

use disk::MemoryDisk;
use replica::state_machine::mvcc::watch;
use replica::state_machine::txn::Prefetch;
use replica::{DatabaseJob, DatabaseReport, Fatal, Input, PersistJob, PersistReport, pace};

use super::{Event, MS, ProcessId, Time, World};

/// Time between two attempts to write to a full disk.
const SPACE_RETRY: Time = 100 * MS;

impl World {
    fn disk_time(&mut self, id: u64) -> Time {
        let delay = self.members.get(&id).map_or(0, |member| member.disk_delay);
        let sync = self.config.sync;
        self.random.around(sync) + delay
    }

    pub(super) fn queue_log_job(&mut self, pid: ProcessId, job: PersistJob) {
        if let Some(process) = self.process(pid.member) {
            process.log_jobs.push(job);
        }
        self.schedule_log(pid);
    }

    fn schedule_log(&mut self, pid: ProcessId) {
        let Some(process) = self.process(pid.member) else {
            return;
        };
        if process.log_busy || process.log_jobs.is_empty() {
            return;
        }
        process.log_busy = true;
        let delay = self.disk_time(pid.member);
        self.schedule(delay, Event::WriteLog(pid));
    }

    pub(super) fn write_log(&mut self, pid: ProcessId) {
        let hangs_until = self.members.get(&pid.member).map_or(0, |member| member.log_hangs_until);
        if hangs_until > self.now {
            return self.schedule_at(hangs_until, Event::WriteLog(pid));
        }
        self.remember_failed_syncs(pid.member);
        self.tear_write_if_due(pid.member);
        let Some(process) = self.process(pid.member) else {
            return;
        };
        let awaits_snapshot = process.replica.node().awaits_snapshot();
        let result = process.writer.persist(&mut process.log_jobs);
        if matches!(&result, Err(fatal) if fatal.is_no_space()) {
            return self.schedule(SPACE_RETRY, Event::WriteLog(pid));
        }
        let succeeded = result.is_ok();
        let delay = if succeeded { self.random.within(1, 300) } else { 0 };
        self.schedule(delay, Event::LogWritten(pid, Box::new(result)));
        if succeeded {
            self.check_failed_syncs(pid.member, "log");
            if awaits_snapshot {
                self.maybe_force_new_cluster(pid.member);
            }
        }
    }

    pub(super) fn log_written(&mut self, pid: ProcessId, result: Result<PersistReport, Fatal>) {
        match result {
            Ok(report) => {
                if let Some(process) = self.process(pid.member) {
                    process.log_busy = false;
                    process.log_reports += 1;
                }
                self.feed(pid, Input::Persisted(report));
                self.schedule_log(pid);
            }
            Err(fatal) => self.process_failed(pid.member, "log", &fatal.to_string()),
        }
    }

    pub(super) fn queue_database_job(&mut self, pid: ProcessId, job: DatabaseJob<MemoryDisk>) {
        if let Some(process) = self.process(pid.member) {
            process.database_jobs.push_back(job);
        }
        self.schedule_database(pid);
    }

    pub(super) fn prefetch(&mut self, pid: ProcessId, job: Prefetch) {
        job.run();
        let hangs_until = self
            .members
            .get(&pid.member)
            .map_or(0, |member| member.database_hangs_until);
        let done = self.now.max(hangs_until) + self.disk_time(pid.member);
        self.schedule_at(done, Event::Input(pid, Box::new(Input::Prefetched)));
    }

    fn schedule_database(&mut self, pid: ProcessId) {
        let Some(process) = self.process(pid.member) else {
            return;
        };
        if process.database_busy || process.database_jobs.is_empty() {
            return;
        }
        process.database_busy = true;
        let pauses = process.replica.pressure().leaves_disk_to_log;
        let mut delay = self.disk_time(pid.member);
        if pauses {
            delay += pace::pause_after(Duration::from_micros(delay)).as_micros() as Time;
        }
        self.schedule(delay, Event::RunDatabaseJob(pid));
    }

    pub(super) fn run_database_job(&mut self, pid: ProcessId) {
        let member = self.members.get(&pid.member);
        let hangs_until = member.map_or(0, |member| member.database_hangs_until);
        if hangs_until > self.now {
            return self.schedule_at(hangs_until, Event::RunDatabaseJob(pid));
        }
        self.remember_failed_syncs(pid.member);
        let Some(process) = self.process(pid.member) else {
            return;
        };
        let Some(job) = process.database_jobs.pop_front() else {
            return;
        };
        let is_commit = job.is_commit();
        let result = job.run();
        if matches!(&result, Err(fatal) if fatal.is_no_space()) {
            process.database_jobs.push_front(job);
            return self.schedule(SPACE_RETRY, Event::RunDatabaseJob(pid));
        }
        let committed = is_commit && result.is_ok();
        let delay = self.random.within(1, 300);
        self.schedule(delay, Event::DatabaseJobDone(pid, Box::new(result)));
        if committed {
            self.check_failed_syncs(pid.member, "database");
        }
    }

    pub(super) fn database_job_done(&mut self, pid: ProcessId, result: Result<DatabaseReport<MemoryDisk>, Fatal>) {
        match result {
            Ok(report) => {
                if let Some(process) = self.process(pid.member) {
                    process.database_busy = false;
                }
                self.feed(pid, Input::Database(report));
                self.schedule_database(pid);
            }
            Err(fatal) => self.process_failed(pid.member, "database", &fatal.to_string()),
        }
    }

    fn remember_failed_syncs(&mut self, id: u64) {
        if let Some(member) = self.members.get_mut(&id) {
            member.failed_syncs = member.disk.failed_syncs();
        }
    }

    /// A job must not succeed if one of its syncs failed: what it reports as durable may be lost.
    fn check_failed_syncs(&mut self, id: u64, thread: &str) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let failed = member.disk.failed_syncs();
        let before = std::mem::replace(&mut member.failed_syncs, failed);
        if failed > before
            && let Some((call @ ("sync" | "sync directory"), path)) = member.disk.last_fault()
        {
            let name = self.name(id);
            self.fail(format!(
                "{name}: the {thread} thread ignored a failed {call} of {}",
                path.display()
            ));
        }
    }

    pub(super) fn schedule_watches(&mut self, pid: ProcessId, delay: Time) {
        if let Some(process) = self.process(pid.member)
            && !process.watches_scheduled
        {
            process.watches_scheduled = true;
            self.schedule(delay + 1, Event::UpdateWatchers(pid));
        }
    }

    pub(super) fn update_watchers(&mut self, pid: ProcessId) {
        let now = self.now;
        let pace = watch::StepBudget {
            revisions_max: self.config.catch_up_window,
            // With the smallest window, every revision with several changes is large, and has a piece for each.
            records_max: self.config.catch_up_window,
            piece_bytes: self.config.catch_up_window,
            ..watch::StepBudget::default()
        };
        let Some(process) = self.process(pid.member) else {
            return;
        };
        process.watches_scheduled = false;
        let uptime = process.uptime(now);
        match process.watch_hub.step(uptime, pace) {
            Ok(watch::CatchUpStatus::More) => self.schedule_watches(pid, 100),
            Ok(watch::CatchUpStatus::Done | watch::CatchUpStatus::Blocked) => {}
            Err(error) => {
                let member = self.members.get(&pid.member);
                if !member.is_some_and(|member| member.disk.is_off() || member.may_fail) {
                    self.fail(format!("watchers cannot read: {error}"));
                }
            }
        }
    }
}
