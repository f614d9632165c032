//! A DNS client over TCP that sends several questions at once.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// A connection that is opened again when the server closes it between two exchanges, as Consul does.
pub(crate) struct DnsStream {
    address: SocketAddr,
    stream: BufReader<TcpStream>,
}

impl DnsStream {
    pub(crate) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("failed to connect to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { address, stream: BufReader::new(stream) })
    }

    /// Sends the questions in one write, with different IDs, and returns as many answers in the order of their arrival.
    pub(crate) async fn exchange(&mut self, questions: &[impl AsRef<[u8]> + Sync]) -> Result<Vec<Vec<u8>>> {
        let mut frames = Vec::new();
        for (id, question) in (0..=u16::MAX).zip(questions) {
            frames.extend(u16::try_from(question.as_ref().len())?.to_be_bytes());
            frames.extend(super::with_id(question.as_ref(), id));
        }
        if !self.is_answered(&frames).await {
            *self = Self::open(self.address).await?;
            self.stream.write_all(&frames).await?;
        }

        let mut answers = Vec::new();
        for _ in questions {
            let mut answer = vec![0; self.stream.read_u16().await?.into()];
            self.stream.read_exact(&mut answer).await?;
            answers.push(answer);
        }
        Ok(answers)
    }

    /// Sends `frames`, and returns whether an answer begins before the connection ends.
    async fn is_answered(&mut self, frames: &[u8]) -> bool {
        self.stream.write_all(frames).await.is_ok() && self.stream.fill_buf().await.is_ok_and(|data| !data.is_empty())
    }
}
