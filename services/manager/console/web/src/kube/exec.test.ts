import { expect, test } from "vitest";
import { explainEnd, splitCommand } from "./exec";

test("quotes keep an argument together", () => {
  expect(splitCommand(` sh  -c 'echo "a b"' x="1 2"`)).toEqual(["sh", "-c", 'echo "a b"', "x=1 2"]);
});

test.each([
  [false, "", "was refused"],
  [true, "", "was lost"],
  [true, "null", "was lost"],
  [true, '{"status": "Success"}', "exited."],
  [true, '{"details": {"causes": [{"reason": "ExitCode", "message": "7"}]}}', "with code 7"],
  [true, '{"message": "exec: sh: executable file not found in $PATH"}', "does not have this command"],
])("open: %s, status: %s", (wasOpen, status, expected) => expect(explainEnd(wasOpen, status)).toContain(expected));
