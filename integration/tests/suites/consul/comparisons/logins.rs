//! Compares auth methods, binding rules and logins with Consul, in the same way as [`super::acl_api`].

use super::acl_api::compare;
use crate::fixtures::jwt::{KEY, PROOF};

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
