// A certified OpenID Connect provider for the tests of single sign-on. `run` starts it, and describes its arguments.
//
// Its sign-in page accepts any password. The account NAME has the address NAME@example.com, and only user1 and user2
// are in the group "platform". The client "tribune" may use the device flow, and the client "tribune-browser" may not.
// Each start creates a new signing key.
/// <reference path="modules.d.ts" />
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { argv } from "node:process";

import Provider from "oidc-provider";

/** @type {string[]} */
const [issuer, ...redirects] = argv.slice(2);

/**
 * @param {string} id
 * @param {string[]} grants The grant types besides the authorization code.
 */
function describeClient(id, grants) {
  return {
    client_id: id,
    client_secret: "example-secret",
    redirect_uris: redirects,
    grant_types: ["authorization_code", ...grants],
  };
}

/**
 * @param {unknown} _context
 * @param {string} name
 */
function findAccount(_context, name) {
  const groups = ["user1", "user2"].includes(name) ? ["staff", "platform"] : ["staff"];
  return { accountId: name, claims: () => ({ sub: name, email: `${name}@example.com`, email_verified: true, groups }) };
}

const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
const provider = new Provider(issuer, {
  clients: [
    describeClient("tribune", ["urn:ietf:params:oauth:grant-type:device_code"]),
    describeClient("tribune-browser", []),
  ],
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  // Like most companies' providers, it puts the claims into the ID token.
  conformIdTokenClaims: false,
  cookies: { keys: [randomUUID()] },
  features: { deviceFlow: { enabled: true } },
  findAccount,
  jwks: { keys: [{ ...key, kid: randomUUID() }] },
  pkce: { required: () => true },
});

/**
 * Keeps the browser from loading the fonts of the built-in pages, which are on an outside host.
 * @param {{ set: (name: string, value: string) => void }} context
 * @param {() => Promise<void>} next
 */
async function forbidOutsideHosts(context, next) {
  await next();
  context.set("Content-Security-Policy", "default-src 'self' 'unsafe-inline'");
}
provider.use(forbidOutsideHosts);

const { hostname, port } = new URL(issuer);
const tls = { key: readFileSync("provider.key"), cert: readFileSync("provider.pem") };
createServer(tls, provider.callback()).listen(Number(port || 443), hostname, () => console.log("ready"));
