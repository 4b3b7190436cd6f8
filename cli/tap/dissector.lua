-- Wireshark dissector for the recordings of `covey tap --write` and `covey tap snap`. Regenerate it with
-- `covey tap dissector` after upgrading covey. Requires Wireshark 4 with Lua 5.2 or later.
--
-- A packet is the envelope length (two bytes), the envelope (protocol version, then a msgpack array) and the body (msgpack).
-- A corrupt packet is decoded up to the error, which is reported in place.

--@definitions@

local DEEPEST = 64  -- values within one another
local MOST = 10000  -- values that are shown of one packet; with more of them Wireshark gets slow
local MOST_HEX = 64  -- bytes that are shown as such: all are in the pane of bytes

local covey = Proto("covey", "covey message")
local malformed = ProtoExpert.new("covey.malformed", "Malformed", expert.group.MALFORMED, expert.severity.ERROR)
local long = ProtoExpert.new("covey.long", "Not all is shown", expert.group.UNDECODED, expert.severity.NOTE)
covey.experts = {malformed, long}

local fields = {
    body = ProtoField.string("covey.body", "Body"),
    header = ProtoField.string("covey.header", "Header"),
    response_in = ProtoField.framenum("covey.response_in", "Response in", base.NONE, frametype.RESPONSE),
    response_to = ProtoField.framenum("covey.response_to", "Response to", base.NONE, frametype.REQUEST),
    response_time = ProtoField.relative_time("covey.response_time", "Response time"),
}
for _, field in ipairs(ENVELOPE) do
    local title = field.name:gsub("^%l", string.upper):gsub("_", " ")
    if field.name == "request_id" then title = "Request id or traffic class" end
    fields[field.name] = ProtoField[field.form]("covey." .. field.name, title)
end
covey.fields = fields

local interface = Field.new("frame.interface_name")  -- `node 1`

-- End the reading of a packet, or of a part, with something to tell.
local function stop(what, text, ...)
    error({what = what, text = text:format(...)}, 0)
end

-- Call a function; what stops it is told at an item of the tree. Return whether it came to its end.
local function guarded(tree, work, ...)
    local fine, problem = pcall(work, ...)
    if not fine then
        if type(problem) ~= "table" then error(problem, 0) end  -- a mistake of this script
        tree:add_proto_expert_info(problem.what, problem.text)
    end
    return fine
end

-- msgpack ---------------------------------------------------------------------------------------------------------
-- A `part` is a stretch of a packet that is being read: {tvb, at, to, depth, left}. A value that was read is
-- {name, from, to, form, plain, text}, where `form` is as of fields, and `plain` what Lua makes of it; or it is
-- {name, from, to, items}.

local function part_of(tvb, from, to)
    return {tvb = tvb, at = from, to = to, depth = 0, left = MOST}
end

-- Return the next bytes, at least one.
local function take(part, size)
    local at = part.at
    if size > part.to - at then
        stop(malformed, "it ends at byte %d and should go on to byte %d at least", part.to, at + size)
    end
    part.at = at + size
    return part.tvb(at, size)
end

local function escaped(text, what)
    return (text:gsub(what, function(found) return ("\\x%02x"):format(found:byte()) end))
end

-- Return bytes as text. Some versions of Wireshark end a string at a zero: then it is made of the bytes themselves.
local function text_of(bytes)
    local raw = bytes:raw()
    if raw:find("\0", 1, true) then return escaped(raw, "[\0-\31\127-\255]") end
    return escaped(bytes:string(ENC_UTF_8), "[\0-\31\127]")
end

local function read_text(part, value, size)
    value.text = size == 0 and "" or text_of(take(part, size))
    value.form, value.plain = "string", value.text
end

-- Bytes are shown as text if they are one.
local function read_bytes(part, value, size)
    value.text = ""
    if size == 0 then return end
    local bytes = take(part, size)
    value.bytes, value.text = bytes, text_of(bytes)
    if bytes:raw():find("[\0-\8\11-\31\127]") or value.text:find("\239\191\189", 1, true) then  -- U+FFFD: no UTF-8
        local shown = bytes(0, math.min(size, MOST_HEX))
        value.text = shown:bytes():tohex(true, " ") .. (size > MOST_HEX and " ..." or "")
    end
end

local function read_extension(part, value, size)
    local kind = take(part, 1):int()
    read_bytes(part, value, size)
    value.text = ("extension %d: %s"):format(kind, value.text)
end

local function put_whole(value, number)
    value.form, value.plain = "int64", number
    value.text = type(number) == "number" and ("%d"):format(number) or tostring(number)
end

local function read_float(part, value, size)
    local number = take(part, size):float()
    value.form, value.plain = "double", number
    value.text = ("%.15g"):format(number)
    if tonumber(value.text) ~= number then value.text = ("%.17g"):format(number) end
end

local read

local function read_items(part, value, count, named)
    value.items = {}
    part.depth = part.depth + 1
    if part.depth > DEEPEST then stop(malformed, "more than %d values within one another", DEEPEST) end
    for _ = 1, count do
        local name = named and (read(part, {}).text or "?")
        read(part, value.items, name)
    end
    part.depth = part.depth - 1
end

local function read_list(part, value, count) read_items(part, value, count, false) end
local function read_map(part, value, count) read_items(part, value, count, true) end

-- By the first byte, where it does not hold the value or its size itself.
local FORMS = {
    [0xc0] = function(_, value) value.text = "null" end,
    [0xc2] = function(_, value) value.form, value.plain, value.text = "bool", false, "false" end,
    [0xc3] = function(_, value) value.form, value.plain, value.text = "bool", true, "true" end,
    [0xca] = function(part, value) read_float(part, value, 4) end,
    [0xcb] = function(part, value) read_float(part, value, 8) end,
    [0xcf] = function(part, value) put_whole(value, take(part, 8):uint64()) end,
    [0xd3] = function(part, value) put_whole(value, take(part, 8):int64()) end,
}

-- Forms that begin with a size, in as many bytes as `sizes` says for the first byte `first` and those after it.
local function sized(first, sizes, reader)
    for place, size in ipairs(sizes) do
        FORMS[first + place - 1] = function(part, value) reader(part, value, take(part, size):uint()) end
    end
end

sized(0xc4, {1, 2, 4}, read_bytes)
sized(0xc7, {1, 2, 4}, read_extension)
sized(0xcc, {1, 2, 4}, function(_, value, number) put_whole(value, number) end)
sized(0xd9, {1, 2, 4}, read_text)
sized(0xdc, {2, 4}, read_list)
sized(0xde, {2, 4}, read_map)
for place, size in ipairs({1, 2, 4}) do
    FORMS[0xcf + place] = function(part, value) put_whole(value, take(part, size):int()) end
end
for place, size in ipairs({1, 2, 4, 8, 16}) do
    FORMS[0xd3 + place] = function(part, value) read_extension(part, value, size) end
end

-- Read the next value, put it at the end of a list and return it. It is in the list before all of it was read.
function read(part, into, name)
    local value = {name = name, from = part.at}
    into[#into + 1] = value
    part.left = part.left - 1
    if part.left < 0 then stop(long, "more than %d values: the others are not shown", MOST) end
    local first = take(part, 1):uint()
    if first < 0x80 then put_whole(value, first)
    elseif first < 0x90 then read_map(part, value, first - 0x80)
    elseif first < 0xa0 then read_list(part, value, first - 0x90)
    elseif first < 0xc0 then read_text(part, value, first - 0xa0)
    elseif first >= 0xe0 then put_whole(value, first - 0x100)
    elseif FORMS[first] then FORMS[first](part, value)
    else stop(malformed, "byte %d begins no value: 0x%02x", value.from, first) end
    value.to = part.at
    return value
end

-- The envelope ----------------------------------------------------------------------------------------------------

-- Return a value as its field takes it, nil if it is of another type.
local function fitting(field, value)
    if field.words and value.form == "int64" then return field.words[value.plain] or value.text end
    if field.form == "double" and value.form == "int64" then return tonumber(value.text) end
    if field.words or value.form ~= field.form then return nil end
    return field.form == "int64" and Int64.new(value.plain) or value.plain
end

-- Put the values of an envelope into `message` by their names, and show those that say something: a recording does not
-- keep all of them. What a newer version of covey adds has no field here.
local function show_envelope(tree, part, values, message)
    for place, field in ipairs(ENVELOPE) do
        local value = values[place]
        message[field.name] = field.many and {} or field.default
        for _, one in ipairs(field.many and value and value.items or {value}) do
            if not one.to then return end  -- the damage is here
            local found = fitting(field, one)
            if found == nil then stop(malformed, "%s: %s is of another type", field.name, one.text or "a list") end
            if one.plain ~= field.default then
                tree:add(fields[field.name], part.tvb(one.from, one.to - one.from), found)
            end
            if field.many then table.insert(message[field.name], found) else message[field.name] = found end
        end
    end
end

-- Show each header as `name: value`. The envelope has a list of maps: one for all items, or one for each.
local function show_headers(tree, part, maps)
    for _, map in ipairs(maps and maps.items or {}) do
        for _, value in ipairs(map.items or {}) do
            if not value.to then return end  -- the damage is here
            if not value.name or value.form ~= "string" then stop(malformed, "a header is not text") end
            tree:add(fields.header, part.tvb(value.from, value.to - value.from), value.name .. ": " .. value.text)
        end
    end
end

local function read_envelope(tree, part, message)
    local version = take(part, 1):uint()
    if version ~= PROTOCOL then stop(malformed, "protocol version %d; this script reads %d", version, PROTOCOL) end
    local found = {}
    local whole = guarded(tree, read, part, found)
    local values = found[1].items or {}
    show_envelope(tree, part, values, message)
    show_headers(tree, part, values[HEADERS_PLACE])
    if whole and not (message.kind and found[1].items) then stop(malformed, "this is no envelope") end
    return whole
end

-- Requests and their responses ------------------------------------------------------------------------------------

local asked, links = {}, {}

function covey.init()  -- another file is opened
    asked, links = {}, {}
end

local function add_link(number, link)
    links[number] = links[number] or {}
    table.insert(links[number], link)
end

-- Each node's tap sees a request and its response: the two of one node belong together.
local function find_links(pinfo, message)
    local asker = message.kind == "request" and message.source or message.destination
    for _, id in ipairs(message.id) do
        local key = ("%s %s %s"):format(interface() or "", asker, id)
        local request = asked[key]
        if message.kind == "request" then
            asked[key] = {number = pinfo.number, at = pinfo.abs_ts}
        elseif request and (message.kind == "reply" or message.kind == "error") then
            local micros = math.floor((pinfo.abs_ts - request.at) * 1000000 + 0.5)
            local seconds = math.floor(micros / 1000000)
            local took = NSTime.new(seconds, (micros - seconds * 1000000) * 1000)
            add_link(request.number, {response = pinfo.number})
            add_link(pinfo.number, {request = request.number, took = took})
            asked[key] = nil
        end
    end
end

local function show_links(tree, pinfo)
    for _, link in ipairs(links[pinfo.number] or {}) do
        if link.response then
            tree:add(fields.response_in, link.response):set_generated()
        else
            tree:add(fields.response_to, link.request):set_generated()
            tree:add(fields.response_time, link.took):set_generated()
        end
    end
end

-- The body --------------------------------------------------------------------------------------------------------

-- Components pack messages of their own into the `body` of one: return what is in it, if it is one, and its part.
local function unfolded(part, value)
    if value.name ~= "body" or not value.bytes or part.unfolded then return nil end
    local inner = part_of(part.tvb, value.bytes:offset(), value.bytes:offset() + value.bytes:len())
    inner.unfolded = true  -- only once: else a body could hold bodies without end
    local fine, found = pcall(read, inner, {})
    if fine and inner.at == inner.to then return found.items, inner end
end

local function show(tree, part, value)
    local range = part.tvb(value.from, (value.to or part.to) - value.from)
    local items = value.items
    if not items then items, part = unfolded(part, value) end
    if items then
        local branch = tree:add(range, ("%s[%d]"):format(value.name and value.name .. " " or "", #items))
        for _, item in ipairs(items) do show(branch, part, item) end
    elseif value.text then
        local text = (value.name and value.name .. ": " or "") .. value.text
        tree:add(fields.body, range, text):set_text(text)
    end
end

local function show_body(tree, part, message, size)
    local there = part.to - part.at
    if size == 0 then return end
    if there == 0 then
        local is_too_large = part.tvb:reported_len() > MAX_PACKET_BYTES
        local reason = is_too_large and "too large for Wireshark; try `covey tap read`" or "it was not recorded"
        tree:add(("Body, %d B: %s"):format(size, reason))
        return
    end
    local range = part.tvb(part.at, there)
    if message.compressed then
        local unpacked = there < 4 and "?" or ("%d"):format(range(0, 4):le_uint())
        tree:add(range, ("Body, %d B: compressed by lz4, %s B without that"):format(size, unpacked))
        return
    end
    local branch = tree:add(range, ("Body, %d B"):format(size))
    local found = {}
    local whole = guarded(branch, read, part, found)
    local items, count = found[1].items, tonumber(tostring(message.count))
    if count ~= 1 then
        for number, item in ipairs(items or {}) do item.name = ("item %d"):format(number) end
    end
    for _, item in ipairs(items and #items > 0 and items or found) do show(branch, part, item) end
    if not whole then return end
    if count ~= 1 and #(items or {}) ~= count then stop(malformed, "the envelope says that it has %d items", count) end
    if part.at < part.to then stop(malformed, "the body ends at byte %d, the packet at byte %d", part.at, part.to) end
end

local function summarize(pinfo, tree, message)
    local way = message.source
    if message.destination ~= "" then way = way .. " > " .. message.destination end
    local summary = ("%s %s %s"):format(SHORT[message.kind] or message.kind, way, message.topic)
    pinfo.cols.src, pinfo.cols.dst, pinfo.cols.info = message.source, message.destination, summary
    tree:append_text(", " .. summary)
end

local function dissect(tvb, pinfo, tree)
    local captured = tvb:captured_len()
    local part = part_of(tvb, 0, captured)
    local envelope_ends = 2 + take(part, 2):uint()
    part.to = math.min(captured, envelope_ends)
    local message = {}
    local whole = read_envelope(tree, part, message)
    if (message.topic or "") ~= "" then summarize(pinfo, tree, message) end
    if not whole then return end
    if not pinfo.visited then find_links(pinfo, message) end
    show_links(tree, pinfo)
    part.to = captured
    show_body(tree, part, message, tvb:reported_len() - envelope_ends)
end

function covey.dissector(tvb, pinfo, tree)
    pinfo.cols.protocol = "covey"
    pinfo.cols.info = "malformed"  -- until the envelope was read
    local root = tree:add(covey, tvb())
    guarded(root, dissect, tvb, pinfo, root)
end

DissectorTable.get("wtap_encap"):add(wtap_encaps.USER0, covey)
