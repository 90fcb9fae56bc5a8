//! Fuzzes CEL. An expression either fails to compile with an explanation or is evaluated under a cost budget.

use api_cel::{CostBudget, Env, Type, Value, compile, format_issues};
use serde_json::json;

pub(super) const SEEDS: &[&str] = &[
    "x.a.all(i, i == 1 || has(i.b) && i.b.startsWith('c')) ? x.d + 1.0 : double(l.sum())",
    "l.map(i, i > 1, i * 2).filter(i, i in [2, 4u]).exists_one(i, i == 4)",
    "[1, 2].transformMap(i, v, v).size() == 2 && {'a': [1]}.a[0] == 1 && x[?'a'].orValue([]) != []",
    "cel.bind(y, x.f, '%s %d %.2f %x %e'.format([y, 1, 1.5, 255, 1.0]) + y.replace('t', 'T').upperAscii())",
    "quantity('1Gi').add(quantity('1Mi')).isGreaterThan(quantity('1')) && semver('1.2.3').major() == 1",
    "url('https://a:1/b?c=d').getQuery()['c'][0] == 'd' && ip('::1').family() == 6",
    "cidr('10.0.0.0/8').containsIP('10.1.2.3') && isCIDR('::/0')",
    "timestamp('2026-11-30T21:00:00Z').getHours('Europe/Berlin') + duration('1h30m').getMinutes() == 112",
    "x.f.matches('^t(e|x)+t$') && x.f.find('[a-z]+') == x.f && x.f.split('').join('-').lastIndexOf('t') > 0",
    "sets.contains([1, 2], [1]) && lists.range(3).reverse().sort().distinct().slice(0, 1).flatten().first().hasValue()",
    "format.dns1123Label().validate('a').hasValue() || b'\\x00'.size() == 1 || r'\\d' == \"a\" || type(1) == int",
    "math.greatest(1, 2.5, 3) == 3 && base64.encode(b'a') == 'YQ==' && -9223372036854775808 % -1 == 0x1f",
];

/// Returns regular expressions that are slow to translate or compile, and a deeply nested expression.
pub(super) fn hostile_seeds() -> [String; 3] {
    let matching = |pattern: String| format!("x.f.matches('{pattern}')");
    [
        matching("{".repeat(90_000)),
        matching("a{1000}".repeat(1000)),
        format!("{}1{}", "(".repeat(5000), ")".repeat(5000)),
    ]
}

pub(super) fn run(source: &str) {
    let env = Env::kubernetes().variable("x", Type::Dyn).variable("l", Type::list(Type::Int)).with_bindings();
    let program = match compile(&env, source) {
        Ok(program) => program,
        Err(issues) => return drop(format_issues(&issues)),
    };
    let data = json!({"a": [1, 2, {"b": "c"}], "d": 1.5, "e": null, "f": "text"});
    let numbers = json!([1, 2, 3]);
    let activation = [("x", Value::from_json(&data)), ("l", Value::from_json(&numbers))];
    if let Ok(value) = program.eval(&activation, &mut CostBudget { remaining: 1_000_000, per_call: 20_000 }) {
        let _ = (value.to_json(), value.to_string());
    }
}
