//! Compares auth methods, binding rules and logins with Consul, in the same way as [`super::acl_api`].

use super::acl_api::compare;

/// A JSON-escaped public key whose private key was discarded.
pub(crate) const KEY: &str = r"-----BEGIN PUBLIC KEY-----\nMIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEAxOmodaSGrpeQjoCfJufj\npvcI6KSQABnvH4h7Di/rrVl9iNN/Cmeobh08gAolj3VSE7vl4pkqnwSX1C4N5iSO\nC/QGZseTUz+LsZmOZgIfoooGr9o5LmDzeDUnCo29u/zD38j/PcPPKlwF7wnkbNGR\nEOVzy3nsAmujTY0C92oaI4eA5JZQGkL6z685IfsGvE8BzRjL3VRvKM8wwHrwqNIv\niXUiAoItsjuz8RWhlsh1XhmWE0LSkOfcKt7t3Fp/kK40wBzflee6ZyfgKeDvx56x\nPSnenTIw1/uG4rkYFooz9PBtGjXFac7S+4n5pEiMWPMK+WAS3sVbW64fPJf5eKfC\ncQIDAQAB\n-----END PUBLIC KEY-----\n";

/// A JWT signed with that key, for Ann of `eng`, valid until 2095.
pub(crate) const PROOF: &str = "eyJhbGciOiJSUzI1NiIsInR5cCI6IkpXVCJ9.eyJpc3MiOiJodHRwczovL2lzc3VlciIsImF1ZCI6InRyaWJ1bmUiLCJpYXQiOjE2MDAwMDAwMDAsImV4cCI6Mzk3NTAwMDAwMCwibmFtZSI6IkFubiIsImdyb3VwcyI6WyJlbmciXSwibW9yZSI6eyJpZCI6N319.u-Y2LTUon0Ur5tmq0xKf4Tzs1Q9hCxm6k05L1-gJnyYu4QssE8cIyCql_y1S4nwQFsOXD7WSVD4QCfWe6jLIyDo1V3r-9Tfs76ElcBnaRz2xVwra16qDmKBAo1dNA7ppzTMWQj0LZPGnKATGU7lkg_v7aiNt_5FHEY3C6eAQaKJjjcBDd7Xr55NTgrEeM9y_f7CZK6iPrKk_xpkICeGes-eIWJb1fXOJthjpOdnF215Fwwu8YkYobKxVq4J7VGocAaS0bM5wGbDkZvQYGgHL94Zse86EW3mJgAlXcO3HaCBt0ITF7ZReLM4IHau1ni4Q_bVrA1ROjo56fz76jwNy_w";

const REQUESTS: &str = r#"
root = PUT bootstrap
PUT auth-method {}
PUT auth-method {"Name":"a b"}
~ PUT auth-method {"Name":"j","Type":"oidc"}
~ PUT auth-method {"Name":"j","Type":"jwt","Bogus":1}
PUT auth-method {"Name":"j","Type":"jwt"}
~ PUT auth-method {"Name":"j","Type":"jwt","Config":{"JWTValidationPubKeys":["{key}"],"Bogus":1}}
~ PUT auth-method {"Name":"j","Type":"jwt","Config":{"JWTValidationPubKeys":["/etc/passwd"]}}
~ PUT auth-method {"Name":"j","Type":"jwt","Config":{"JWKSURL":"file:///etc/passwd"}}
~ PUT auth-method {"Name":"j","Type":"jwt","Config":{"JWKSURL":"http://127.0.0.1:1/"}}
PUT auth-method {"Name":"j","Type":"jwt","Config":{"JWTValidationPubKeys":["{key}"],"JWKSURL":"http://127.0.0.1:1/"}}
PUT auth-method {"Name":"j","Type":"jwt","Config":{"JWTValidationPubKeys":["{key}"],"JWKSCACert":"x"}}
PUT auth-method {"Name":"j","Type":"jwt","Config":{"JWTValidationPubKeys":["{key}"],"JWTSupportedAlgs":["HS256"]}}
PUT auth-method {"Name":"j","Type":"jwt","Config":{"JWTValidationPubKeys":["{key}"],"ClaimMappings":{"a":"x","b":"x"}}}
PUT auth-method {"Name":"j","Type":"jwt","TokenLocality":"x","Config":{"JWTValidationPubKeys":["{key}"]}}
PUT auth-method {"Name":"j","Type":"jwt","MaxTokenTTL":"30s","Config":{"JWTValidationPubKeys":["{key}"]}}
PUT auth-method {"Name":"j","Type":"jwt","DisplayName":"d","Description":"e","TokenLocality":"local","MaxTokenTTL":"5m","Config":{"BoundAudiences":["tribune"],"BoundIssuer":"https://issuer","ClaimMappings":{"name":"user","/more/id":"id"},"JWTValidationPubKeys":["{key}"],"ListClaimMappings":{"groups":"groups"}}}
GET auth-method/j
~ GET auth-methods
~ GET auth-method/none
~ PUT auth-method/j {"Name":"x"}
PUT auth-method/j {"Type":"kubernetes"}
~ POST login {"AuthMethod":"j","BearerToken":"{proof}"}
PUT binding-rule {}
PUT binding-rule {"AuthMethod":"none","BindType":"service","BindName":"x"}
PUT binding-rule {"AuthMethod":"j"}
PUT binding-rule {"AuthMethod":"j","BindType":"service"}
^ PUT binding-rule {"AuthMethod":"j","BindType":"x","BindName":"x"}
^ PUT binding-rule {"AuthMethod":"j","BindType":"service","BindName":"a b"}
~ PUT binding-rule {"AuthMethod":"j","BindType":"service","BindName":"${value.none}"}
~ PUT binding-rule {"AuthMethod":"j","BindType":"service","BindName":"x","Selector":"list.groups == x"}
rule = PUT binding-rule {"AuthMethod":"j","BindType":"node","BindName":"n-${value.id}","Selector":"value.user == \"Ann\" and eng in list.groups"}
GET binding-rule/{rule}
GET binding-rules
GET binding-rules?authmethod=none
PUT binding-rule/{rule} {"AuthMethod":"x","BindType":"node","BindName":"n"}
PUT binding-rule/{none} {"AuthMethod":"j","BindType":"node","BindName":"n"}
PUT binding-rule/x {"AuthMethod":"j","BindType":"node","BindName":"n"}
~ GET binding-rule/{none}
PUT binding-rule {"AuthMethod":"j","BindType":"service","BindName":"web-${ value.user }"}
PUT binding-rule {"AuthMethod":"j","BindType":"role","BindName":"none"}
PUT binding-rule {"AuthMethod":"j","BindType":"service","BindName":"other","Selector":"value.user != Ann or eng not in list.groups"}
POST login {"AuthMethod":"j","BearerToken":"{proof}"}
token = POST login {"AuthMethod":"j","BearerToken":"{proof}","Meta":{"b":"<1>","a":"2"}}
GET token/{token}
PUT token/{token}/clone {}
^ POST login {"AuthMethod":"none","BearerToken":"{proof}"}
~ POST login {"AuthMethod":"j"}
~ POST login {"AuthMethod":"j","BearerToken":"x"}
~ POST login {"AuthMethod":"j","BearerToken":"{proof}A"}
^ POST logout
DELETE binding-rule/{rule}
DELETE binding-rule/{rule}
DELETE auth-method/j
DELETE auth-method/j
GET binding-rules
GET tokens?authmethod=j
~ GET token/{token}
"#;

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn logins_match_consul() {
    compare(REQUESTS, &[("key", KEY), ("proof", PROOF)]);
}
