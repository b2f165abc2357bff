// The person's own key. It is made in this browser and never leaves it: WebCrypto keeps it where no script can read it,
// and IndexedDB holds the handle. Or it is imported from a file that `comity key new` made.

import { privateKeyOf } from "./pem.js";
import { hex, keyId } from "./records.js";

const DATABASE = "comity";
const STORE = "keys";
const NAME = "person";
const ED25519 = { name: "Ed25519" }; // Firefox before 137 takes no bare name

function done(request) {
  return new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}

async function database() {
  const opening = indexedDB.open(DATABASE, 1);
  opening.onupgradeneeded = () => opening.result.createObjectStore(STORE);
  return done(opening);
}

async function within(mode, work) {
  const base = await database();
  try {
    return await done(work(base.transaction(STORE, mode).objectStore(STORE)));
  } finally {
    base.close();
  }
}

/** Whether this browser can make a key and keep it. Some make one that they cannot store. */
export async function canKeepKey() {
  try {
    const { privateKey } = await crypto.subtle.generateKey(ED25519, false, ["sign", "verify"]);
    structuredClone(privateKey);
    (await database()).close();
    return true;
  } catch {
    return false;
  }
}

/** The key of this browser: `{ publicKey, public, id, sign }`, or null. */
export async function heldKey() {
  // A browser that stores nothing still shows the page.
  const held = await within("readonly", (store) => store.get(NAME)).catch(() => null);
  return held ? await person(held) : null;
}

async function person({ privateKey, publicKey }) {
  return {
    publicKey,
    public: hex(publicKey),
    id: hex(await keyId(publicKey)),
    sign: (bytes) => crypto.subtle.sign(ED25519, privateKey, bytes),
  };
}

/** Keep a key where there is none: one that was made in another tab meanwhile could not be brought back. */
async function keep(held) {
  // A browser may clear what a site keeps when its disk is full, unless it was asked not to. Some ask the person first.
  navigator.storage?.persist?.();
  try {
    await within("readwrite", (store) => store.add(held, NAME));
  } catch (error) {
    throw error.name === "ConstraintError" ? new Error("This browser already has a key. The existing key was not replaced.") : error;
  }
  return person(held);
}

/** Make a key that nobody can read out of this browser. */
export async function makeKey() {
  const pair = await crypto.subtle.generateKey(ED25519, false, ["sign", "verify"]);
  const publicKey = new Uint8Array(await crypto.subtle.exportKey("raw", pair.publicKey));
  return keep({ privateKey: pair.privateKey, publicKey });
}

/** Take a key from the text of a PEM file, under a passphrase perhaps. What is kept cannot be read out again. */
export async function importKey(pem, passphrase) {
  const der = await privateKeyOf(pem, passphrase);
  let privateKey;
  let readable;
  try {
    privateKey = await crypto.subtle.importKey("pkcs8", der, ED25519, false, ["sign"]);
    readable = await crypto.subtle.importKey("pkcs8", der, ED25519, true, ["sign"]);
  } catch {
    throw new Error("This file does not contain an Ed25519 key.");
  }
  const { x } = await crypto.subtle.exportKey("jwk", readable);
  const standard = x.replace(/-/g, "+").replace(/_/g, "/");
  const publicKey = Uint8Array.from(atob(standard), (letter) => letter.charCodeAt(0));
  return keep({ privateKey, publicKey });
}

/** Forget the key of this browser. Whoever lost it like that needs a new credential. */
export async function forgetKey() {
  await within("readwrite", (store) => store.delete(NAME));
}

/** What `comity credential issue --public` reads. */
export function companion(key) {
  return `${JSON.stringify({ suite: "ed25519", public: key.public, key_id: key.id }, null, 2)}\n`;
}
