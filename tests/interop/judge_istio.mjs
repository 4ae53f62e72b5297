// Judges the manifests on standard input by the schemas of Istio. Prints the kind of each.
import { readFileSync } from "node:fs";
import * as istio from "@kubernetes-models/istio/networking.istio.io/v1";
import { parseAllDocuments } from "yaml";

const isValid = (document) => {
  try {
    new istio[document.kind](document).validate();
    return true;
  } catch {
    return false;
  }
};

for (const document of parseAllDocuments(readFileSync(0, "utf8")).map((one) => one.toJS())) {
  new istio[document.kind](document).validate();
  // The schemas ignore fields that they do not know. So each value is replaced by one that no field accepts.
  const visit = (value, path) => {
    for (const [key, old] of Object.entries(value)) {
      if (typeof old === "object") {
        visit(old, `${path}.${key}`);
        continue;
      }
      value[key] = [[]];
      if (isValid(document)) throw new Error(`${document.kind} has no field ${path}.${key}`);
      value[key] = old;
    }
  };
  visit(document.spec, "spec");
  console.log(document.kind);
}
