-- Sends the requests of a file in a scattered order: wrk -s wrk.lua URL -- METHOD FILE
-- Each line has a target, a tab and a body. All requests are built before the run.
local requests, count = {}, 0

function init(args)
  for line in io.lines(args[2]) do
    local path, body = line:match("^([^\t]*)\t?(.*)$")
    if body == "" then body = nil end
    requests[#requests + 1] = wrk.format(args[1], path, nil, body)
  end
end

function request()
  count = count + 1
  return requests[(count * 7919) % #requests + 1]
end
