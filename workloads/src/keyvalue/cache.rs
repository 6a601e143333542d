//! A client-side cache of values. A [`Refresh`] policy decides when a value is read from the cluster again.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::client::{Client, ClientError};

/// Decides when a cached value is read from the cluster again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refresh {
    Always,
    /// Read the value again after it has been used this many times.
    Count(u32),
    Time(Duration),
    /// Read the value again only after `unlock` is called. Until then, every read returns the cached value.
    Lock,
}

#[derive(Debug, Clone)]
struct Cached {
    value: Option<Bytes>,
    read_at: Instant,
    used: u32,
}

/// Cached values with their age and use count. The cache does no I/O and takes the current time as an
/// argument.
#[derive(Debug, Clone)]
pub struct Cache {
    policy: Refresh,
    cached: BTreeMap<String, Cached>,
}

impl Cache {
    /// Creates an empty cache with the given refresh policy.
    #[must_use]
    pub fn new(policy: Refresh) -> Self {
        Self { policy, cached: BTreeMap::new() }
    }

    /// Returns the cached value of `key` if the policy allows its use. `Some(None)` means that the key is
    /// known to be absent.
    #[must_use]
    pub fn look_up(&mut self, key: &str, now: Instant) -> Option<Option<Bytes>> {
        let cached = self.cached.get_mut(key)?;
        let fresh = match self.policy {
            Refresh::Always => false,
            Refresh::Count(count) => cached.used < count,
            Refresh::Time(time) => now.duration_since(cached.read_at) < time,
            Refresh::Lock => true,
        };
        cached.used += u32::from(fresh);
        fresh.then(|| cached.value.clone())
    }

    /// Stores a value that was read or written at `now`. That operation counts as its first use.
    pub fn store(&mut self, key: &str, value: Option<Bytes>, now: Instant) {
        if self.policy != Refresh::Always {
            self.cached.insert(key.to_owned(), Cached { value, read_at: now, used: 1 });
        }
    }

    /// Removes `key`, for example because a write to it has an unknown outcome.
    pub fn remove(&mut self, key: &str) {
        self.cached.remove(key);
    }

    /// Removes all values.
    pub fn unlock(&mut self) {
        self.cached.clear();
    }
}

/// A client with a cache. Its own writes update the cache.
#[derive(Debug)]
pub struct CachedClient {
    client: Client,
    cache: Cache,
}

impl CachedClient {
    /// Wraps `client` in a cache with the given refresh policy.
    #[must_use]
    pub fn new(client: Client, policy: Refresh) -> Self {
        Self { client, cache: Cache::new(policy) }
    }

    /// Returns the value of `key`, from the cache if the policy allows.
    ///
    /// # Errors
    /// Same as [`Client::get`].
    pub async fn get(&mut self, key: &str) -> Result<Option<Bytes>, ClientError> {
        if let Some(value) = self.cache.look_up(key, Instant::now()) {
            return Ok(value);
        }
        let value = self.client.get(key).await?;
        self.cache.store(key, value.clone(), Instant::now());
        Ok(value)
    }

    /// Sets `key` to `value`; returns whether it existed.
    ///
    /// # Errors
    /// Same as [`Client::set`].
    pub async fn set(&mut self, key: &str, value: Bytes) -> Result<bool, ClientError> {
        self.cache.remove(key);
        let existed = self.client.set(key, value.clone()).await?;
        self.cache.store(key, Some(value), Instant::now());
        Ok(existed)
    }

    /// Deletes `key`; returns whether it existed.
    ///
    /// # Errors
    /// Same as [`Client::delete`].
    pub async fn delete(&mut self, key: &str) -> Result<bool, ClientError> {
        self.cache.remove(key);
        let existed = self.client.delete(key).await?;
        self.cache.store(key, None, Instant::now());
        Ok(existed)
    }

    /// Removes all values, so that every key is read again.
    pub fn unlock(&mut self) {
        self.cache.unlock();
    }

    /// Returns the underlying client, for operations that bypass the cache.
    pub fn client(&mut self) -> &mut Client {
        &mut self.client
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_policy_decides_when_a_value_is_read_again() {
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let uses = |policy, moments: &[Instant]| {
            let mut cache = Cache::new(policy);
            assert_eq!(cache.look_up("k", now), None);
            cache.store("k", None, now);
            moments.iter().filter(|at| cache.look_up("k", **at) == Some(None)).count()
        };
        assert_eq!(uses(Refresh::Always, &[now, later]), 0);
        assert_eq!(uses(Refresh::Count(3), &[now, now, now, later]), 2);
        assert_eq!(uses(Refresh::Time(Duration::from_millis(900)), &[now, now, later]), 2);
        assert_eq!(uses(Refresh::Lock, &[now, later]), 2);
        let mut locked = Cache::new(Refresh::Lock);
        locked.store("k", Some(Bytes::from_static(b"v")), now);
        locked.unlock();
        assert_eq!(locked.look_up("k", now), None);
    }
}
