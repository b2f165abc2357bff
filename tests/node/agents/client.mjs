// Lists the tools of a server with the TypeScript SDK, and makes the calls of the second argument. The SDK checks each
// answer against the schema of its tool.
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport } from "@modelcontextprotocol/sdk/client/stdio.js";

const [server, calls] = process.argv.slice(2).map((each) => JSON.parse(each));
const client = new Client({ name: "test", version: "1" });
await client.connect(new StdioClientTransport(server));
const { tools } = await client.listTools();
const answers = [];
for (const [name, given] of calls) {
  const request = given.request === "FIRST" ? { request: answers[0].structuredContent.request } : {};
  answers.push(await client.callTool({ name, arguments: { ...given, ...request } }));
}
await client.close();
console.log(JSON.stringify({ tools, answers }));
