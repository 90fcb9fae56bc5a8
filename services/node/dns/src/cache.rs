//! Other servers' answers, kept for as long as they say, those that deny a name included (RFC 2308).

use std::collections::HashMap;
use std::time::Instant;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

/// Of each of the two generations: some thousand answers, in an agent that has 60 MiB in all.
const GENERATION_BYTES: usize = 1 << 20;
/// What an entry costs beside its message, roughly.
const ENTRY_BYTES: usize = 256;

/// All that an answer depends on. Nothing else of a client's message is passed on, so that no pod can shape
/// what the others are told.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Question {
    pub name: Name,
    pub kind: RecordType,
    /// `None` without EDNS.
    pub dnssec_ok: Option<bool>,
    pub checking_disabled: bool,
}

/// When the young generation is full it becomes the old one: a bound without a timer or a list.
#[derive(Default)]
pub(crate) struct Cache {
    young: HashMap<Question, Entry>,
    old: HashMap<Question, Entry>,
    young_bytes: usize,
}

struct Entry {
    message: Box<[u8]>,
    stored: Instant,
    seconds: u32,
}

impl Cache {
    /// The answer, with what is left of its time as every TTL.
    pub fn get(&self, question: &Question, now: Instant) -> Option<Message> {
        let entry = self.young.get(question).or_else(|| self.old.get(question))?;
        let age = u32::try_from(now.duration_since(entry.stored).as_secs()).ok()?;
        let left = entry.seconds.checked_sub(age).filter(|left| *left > 0)?;
        let mut answer = Message::from_vec(&entry.message).ok()?;
        for record in answer.answers.iter_mut().chain(&mut answer.authorities).chain(&mut answer.additionals)
        {
            record.ttl = left;
        }
        Some(answer)
    }

    pub fn put(&mut self, question: Question, answer: &Message, seconds_max: u32, now: Instant) {
        let seconds = lifetime(answer).min(seconds_max);
        let Some(message) = answer.to_vec().ok().filter(|_| seconds > 0) else { return };
        if self.young_bytes > GENERATION_BYTES {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += message.len() + ENTRY_BYTES;
        self.young.insert(question, Entry { message: message.into(), stored: now, seconds });
    }
}

fn lifetime(answer: &Message) -> u32 {
    let denial = answer.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.minimum),
        _ => None,
    });
    let may_be_kept = match answer.metadata.response_code {
        ResponseCode::NoError => !answer.answers.is_empty() || denial.is_some(),
        ResponseCode::NXDomain => denial.is_some(),
        _ => false,
    };
    let records = answer.answers.iter().chain(&answer.authorities).chain(&answer.additionals);
    let shortest = records.map(|record| record.ttl).chain(denial).min();
    shortest.filter(|_| may_be_kept && !answer.metadata.truncation).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hickory_proto::op::OpCode;
    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::{A, SOA};

    use super::*;

    fn question(name: &str) -> Question {
        Question {
            name: Name::from_ascii(name).unwrap(),
            kind: RecordType::A,
            dnssec_ok: None,
            checking_disabled: false,
        }
    }

    fn answer(code: ResponseCode, ttl: Option<u32>, minimum: Option<u32>) -> Message {
        let mut answer = Message::error_msg(1, OpCode::Query, code);
        answer.add_answers(
            ttl.map(|ttl| Record::from_rdata(Name::root(), ttl, RData::A(A::new(192, 0, 2, 1)))),
        );
        let soa =
            minimum.map(|minimum| RData::SOA(SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, minimum)));
        answer.authorities.extend(soa.map(|soa| Record::from_rdata(Name::root(), 20, soa)));
        answer
    }

    #[test]
    fn answers_are_kept_as_long_as_they_and_the_settings_allow() {
        use ResponseCode::{NXDomain, NoError, ServFail};
        for (code, ttl, minimum, seconds) in [
            (NoError, Some(10), None, 10),
            (NoError, Some(600), None, 30),
            (NoError, None, Some(7), 7),
            (NXDomain, None, Some(600), 20),
            (NXDomain, None, None, 0),
            (ServFail, Some(10), Some(7), 0),
        ] {
            let (mut cache, start) = (Cache::default(), Instant::now());
            cache.put(question("a."), &answer(code, ttl, minimum), 30, start);
            let hits = (0..60).filter_map(|age| cache.get(&question("A."), start + Duration::from_secs(age)));
            let ttls: Vec<u32> = hits.map(|hit| [hit.answers, hit.authorities].concat()[0].ttl).collect();
            assert_eq!(ttls, Vec::from_iter((1..=seconds).rev()), "{code} {ttl:?} {minimum:?}");
        }
    }

    #[test]
    fn the_oldest_answers_make_room() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        for at in 0..10_000 {
            cache.put(question(&format!("n{at}.")), &answer(ResponseCode::NoError, Some(10), None), 30, now);
        }
        assert!(cache.get(&question("n0."), now).is_none() && cache.get(&question("n7000."), now).is_some());
    }
}
