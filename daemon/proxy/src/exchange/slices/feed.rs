//! The first whole answer of a large file, cut into slices as it comes.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::watch;

use super::super::ProxyInner;
use super::super::fill::FillBody;
use super::fetch::SliceSource;
use super::{SliceLead, SlicedFile};
use crate::body::ResponseBody;

/// Which slice the visitor of a feed reads. The feed ends when this is dropped.
pub(crate) type SliceProgress = watch::Sender<u64>;

/// So many slices does a feed run ahead of its visitor.
const AHEAD: u64 = 4;

/// So many slices are announced before they come, so that nobody asks the origin for them.
const ANNOUNCED: u64 = 3;

impl ProxyInner {
    /// Cuts the body into slices for as long as its visitor follows.
    pub(crate) fn begin_feed(self: &Arc<Self>, file: SlicedFile, body: ResponseBody) -> SliceProgress {
        let (progress, follower) = watch::channel(0);
        let announced = (0..ANNOUNCED.min(file.set.count())).map(|index| self.enter_slice(&file, index)).collect();
        tokio::spawn(self.clone().feed(file, SliceSource::new(body), announced, follower));
        progress
    }

    async fn feed(
        self: Arc<Self>,
        file: SlicedFile,
        mut source: SliceSource,
        mut announced: VecDeque<(Arc<FillBody>, Option<SliceLead>)>,
        mut follower: watch::Receiver<u64>,
    ) {
        for index in 0..file.set.count() {
            let place = follower.wait_for(|place| place + AHEAD >= index).await.map(|place| *place);
            // A visitor who has left or gone ahead does not need what comes here.
            if place.is_ok_and(|place| place > index) || follower.has_changed().is_err() {
                return;
            }
            let (body, lead) = announced.pop_front().unwrap_or_default();
            if index + ANNOUNCED < file.set.count() {
                announced.push_back(self.enter_slice(&file, index + ANNOUNCED));
            }
            // What somebody else brings already is read past.
            let body = if lead.is_some() { body } else { Arc::default() };
            let end = self.bring_slice(&file, index, &body, &mut source).await;
            let is_over = end.is_err();
            body.finish(end.map(|()| None));
            if is_over {
                return;
            }
        }
    }
}
