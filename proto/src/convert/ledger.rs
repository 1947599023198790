//! Protobuf conversions for the goodput ledger and usage reports.

use berth_api::{Request, Response};
use berth_types::{
    ApiError, GoodputLedger, GoodputReport, GoodputRow, JobId, JobLedger, TimeClass,
};

use super::response::into_error;
use super::{DecodeError, decode_list, encode_list, required};
use crate::v1;

/// More rows could exceed the size that clients accept.
const MAX_KEY_ROWS: usize = 10_000;

impl From<&GoodputLedger> for v1::Ledger {
    fn from(l: &GoodputLedger) -> Self {
        Self {
            assembly_milligpu_ms: l[TimeClass::Assembly],
            startup_milligpu_ms: l[TimeClass::Startup],
            productive_milligpu_ms: l[TimeClass::Productive],
            checkpoint_milligpu_ms: l[TimeClass::Checkpoint],
            rework_milligpu_ms: l[TimeClass::Rework],
            straggling_milligpu_ms: l[TimeClass::Straggling],
            hung_milligpu_ms: l[TimeClass::Hung],
            idle_milligpu_ms: l[TimeClass::Idle],
            failed_milligpu_ms: l[TimeClass::Failed],
        }
    }
}

impl TryFrom<v1::Ledger> for GoodputLedger {
    type Error = DecodeError;

    fn try_from(l: v1::Ledger) -> Result<Self, DecodeError> {
        Ok(GoodputLedger::from([
            (TimeClass::Assembly, l.assembly_milligpu_ms),
            (TimeClass::Startup, l.startup_milligpu_ms),
            (TimeClass::Productive, l.productive_milligpu_ms),
            (TimeClass::Checkpoint, l.checkpoint_milligpu_ms),
            (TimeClass::Rework, l.rework_milligpu_ms),
            (TimeClass::Straggling, l.straggling_milligpu_ms),
            (TimeClass::Hung, l.hung_milligpu_ms),
            (TimeClass::Idle, l.idle_milligpu_ms),
            (TimeClass::Failed, l.failed_milligpu_ms),
        ]))
    }
}

impl TryFrom<v1::GetLedgerRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::GetLedgerRequest) -> Result<Self, DecodeError> {
        Ok(Request::GetLedger { job: JobId(r.job) })
    }
}

impl TryFrom<v1::ReportRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::ReportRequest) -> Result<Self, DecodeError> {
        Ok(Request::Report { last_ms: r.last_ms })
    }
}

impl From<&JobLedger> for v1::JobLedger {
    fn from(l: &JobLedger) -> Self {
        Self {
            job: l.job.0,
            classes: Some((&l.classes).into()),
            unsaved_milligpu_ms: l.unsaved,
            lent_milligpu_ms: l.borrowed,
        }
    }
}

impl TryFrom<v1::JobLedger> for JobLedger {
    type Error = DecodeError;

    fn try_from(l: v1::JobLedger) -> Result<Self, DecodeError> {
        Ok(Self {
            job: JobId(l.job),
            classes: required(l.classes, "classes")?,
            unsaved: l.unsaved_milligpu_ms,
            borrowed: l.lent_milligpu_ms,
        })
    }
}

impl From<&GoodputRow> for v1::ReportRow {
    fn from(r: &GoodputRow) -> Self {
        Self {
            queue: r.queue.clone(),
            user: r.user.clone(),
            usage: Some(r.usage.into()),
            classes: Some((&r.classes).into()),
        }
    }
}

impl TryFrom<v1::ReportRow> for GoodputRow {
    type Error = DecodeError;

    fn try_from(r: v1::ReportRow) -> Result<Self, DecodeError> {
        Ok(Self {
            queue: r.queue,
            user: r.user,
            usage: r.usage.unwrap_or_default().into(),
            classes: required(r.classes, "classes")?,
        })
    }
}

impl From<&GoodputReport> for v1::ReportResponse {
    fn from(r: &GoodputReport) -> Self {
        Self {
            from_ms: r.from_ms,
            to_ms: r.to_ms,
            rows: encode_list(&r.rows),
            others: Some((&r.others).into()),
            keys: encode_list(&r.keys[..r.keys.len().min(MAX_KEY_ROWS)]),
        }
    }
}

impl TryFrom<v1::ReportResponse> for GoodputReport {
    type Error = DecodeError;

    fn try_from(r: v1::ReportResponse) -> Result<Self, DecodeError> {
        Ok(Self {
            from_ms: r.from_ms,
            to_ms: r.to_ms,
            rows: decode_list(r.rows, "rows")?,
            others: required(r.others, "others")?,
            keys: r.keys.into_iter().map(Into::into).collect(),
        })
    }
}

impl TryFrom<Response> for v1::JobLedger {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Ledger(ledger) => Ok((&ledger).into()),
            other => Err(into_error(other)),
        }
    }
}

impl TryFrom<Response> for v1::ReportResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Report(report) => Ok((&report).into()),
            other => Err(into_error(other)),
        }
    }
}
