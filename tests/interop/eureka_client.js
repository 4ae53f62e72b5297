// Runs eureka-js-client as the application `js-shop`. Reads one JSON command per line, and prints one result.

const readline = require("node:readline");
const { Eureka } = require("eureka-js-client");

const [url, address] = process.argv.slice(2);
const instance = {
  app: "js-shop",
  instanceId: "js-1",
  hostName: address,
  ipAddr: address,
  port: { $: 6001, "@enabled": true },
  vipAddress: "js-shop",
  dataCenterInfo: { "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", name: "MyOwn" },
  leaseInfo: { durationInSecs: 4 },
  metadata: { "a.b": "c" },
};
const eureka = { serviceUrls: { default: [`${url}apps/`] }, heartbeatInterval: 1000, registryFetchInterval: 1000, maxRetries: 0 };
const logger = { error: console.error, warn: console.error, info() {}, debug() {} };
const client = new Eureka({ instance, eureka, logger });
const print = (result = null) => console.log(JSON.stringify(result));

client.start((error) => {
  if (error) client.fetchRegistry(listen);
  else listen();
});

function listen() {
  readline.createInterface({ input: process.stdin }).on("line", (line) => {
    const [command, argument] = JSON.parse(line);
    if (command === "instances") {
      print(client.getInstancesByAppId(argument).map((one) => `${one.hostName}:${one.port.$}`).sort());
    } else if (command === "stop") {
      client.stop(() => (print(), process.exit(0)));
    } else {
      // The library has no call for a status. Its users send the requests through it.
      const request = command === "health"
        ? { method: "POST", uri: "js-shop", json: true, body: { instance: { ...client.config.instance, status: argument } } }
        : { method: "PUT", uri: `js-shop/js-1/status?value=${argument}` };
      client.eurekaRequest(request, () => print());
    }
  });
}
