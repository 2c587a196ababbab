// A client whose types are generated from the broker's OpenAPI document.
//
// In the repository's root, start a worker and a broker on the same database:
//
//     mqlite worker examples.five_tasks:app
//     MQLITE_DB=jobs.db mqlite serve
//
// Export MQLITE_ENDPOINT and MQLITE_TOKEN as the broker prints them. Then, in this folder:
//
//     npm install && npm run generate && npm start

import { randomUUID } from "node:crypto";
import createClient from "openapi-fetch";
import type { components, paths } from "./mqlite.js";

const mq = createClient<paths>({
  baseUrl: process.env.MQLITE_ENDPOINT,
  headers: { Authorization: `Bearer ${process.env.MQLITE_TOKEN}` },
});

/** Returns the body of a successful response, and throws for any other. */
async function ok<T>(call: Promise<{ data?: T; error?: components["schemas"]["ErrorBody"] }>) {
  const { data, error } = await call;
  if (data === undefined) throw new Error(`${error?.code}: ${error?.message}`);
  return data;
}

// A message's body can be any bytes, so it travels as base64.
const queue = "scans";
const scan = { body: Buffer.from([0x00, 0xff, 0xfe, 0x80]).toString("base64"), group_id: "desk-1" };
await ok(mq.POST("/mqlite.v1.AdminService/CreateQueue", { body: { name: queue } }));
await ok(mq.POST("/mqlite.v1.QueueService/Send", { body: { queue, messages: [scan] } }));

const { messages } = await ok(
  mq.POST("/mqlite.v1.QueueService/Receive", { body: { queue, wait_time_ms: 5000 } }),
);
for (const { body = "", seq_number, lock_token } of messages) {
  console.log(`received ${Buffer.from(body, "base64").toString("hex")}`);
  await ok(mq.POST("/mqlite.v1.QueueService/Complete", { body: { queue, seq_number, lock_token } }));
}

// A task is a job whose subject names a Python function. With an id, the request is safe to retry.
const call = {
  id: randomUUID(),
  queue: "default",
  message: {
    subject: "examples.five_tasks.add",
    body: Buffer.from(JSON.stringify({ args: [2, 3] })).toString("base64"),
  },
  limit: { key: "customer-7", concurrency: 1 },
};
let [job] = (await ok(mq.POST("/mqlite.v1.QueueService/Enqueue", { body: { jobs: [call] } }))).jobs;
do {
  job = await ok(
    mq.POST("/mqlite.v1.QueueService/GetJob", { body: { id: job.id, wait_time_ms: 20_000 } }),
  );
} while (!job.finished_at_ms);
if (job.state !== "completed") throw new Error(`${job.state}: ${job.error}`);
console.log(`2 + 3 = ${job.result}, under the limit ${job.limit_key}`);
