//! The [`ResponseHandler`] of all transports. It keeps the encoded message for the transport to send.

use std::sync::Arc;

use hickory_proto::rr::Record;
use hickory_proto::serialize::binary::BinEncoder;
use hickory_server::net::NetError;
use hickory_server::server::{ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponse;
use parking_lot::Mutex;

/// Holds the response to one request. Clones share the message.
#[derive(Clone, Default)]
pub(crate) struct DnsResponseBuffer {
    message: Arc<Mutex<Option<Vec<u8>>>>,
}

impl DnsResponseBuffer {
    pub(crate) fn put(&self, message: Vec<u8>) {
        *self.message.lock() = Some(message);
    }

    pub(crate) fn take(&self) -> Option<Vec<u8>> {
        self.message.lock().take()
    }
}

#[async_trait::async_trait]
impl ResponseHandler for DnsResponseBuffer {
    async fn send_response<'a>(
        &mut self,
        response: MessageResponse<
            '_,
            'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
        >,
    ) -> Result<ResponseInfo, NetError> {
        let mut message = Vec::new();
        let info = response.destructive_emit(&mut BinEncoder::new(&mut message))?;
        self.put(message);
        Ok(info)
    }
}
